//! Validates templated secrets and configs.
//!
//! Templates are rendered on the nodes, with data that only the nodes have, so the CLI checks only syntax and
//! function names.

use gotmpl::{Template, TemplateError, Value};
use shoal_proto::content::{ContentForm, TEMPLATE_FUNCTIONS};
use shoal_proto::nearest::hint;

/// Docker's name for the only supported template driver.
pub(crate) const DRIVER: &str = "golang";

/// Returns whether the content is plain or a template, and validates it if a driver is given.
///
/// # Errors
/// If the driver is unknown or the template is invalid. Syntax errors include the line and column.
pub(crate) fn form(driver: Option<&str>, bytes: &[u8]) -> anyhow::Result<ContentForm> {
    let Some(driver) = driver else {
        return Ok(ContentForm::Plain);
    };
    anyhow::ensure!(
        driver == DRIVER,
        "there is no template driver {driver:?}: {DRIVER} is the one there is"
    );
    let text = std::str::from_utf8(bytes).map_err(|error| {
        anyhow::anyhow!("a template is text in UTF-8, byte {} is not", error.valid_up_to())
    })?;
    let mut template = Template::new("");
    for name in TEMPLATE_FUNCTIONS {
        template = template.func(name, |_| Ok(Value::Nil));
    }
    // Execute against nil to detect undefined functions. Other execution errors are expected without the real
    // data.
    let tried = template
        .parse(text)
        .map(|template| template.execute_to_string(&Value::Nil));
    match tried {
        Ok(Err(TemplateError::UndefinedFunction(name))) => {
            let near = hint(&name, TEMPLATE_FUNCTIONS.into_iter());
            anyhow::bail!("the template asks for {name}, and there is no such function{near}")
        }
        Ok(_) => Ok(ContentForm::Template),
        Err(
            TemplateError::Parse {
                line, col, message, ..
            }
            | TemplateError::Lex {
                line, col, message, ..
            },
        ) => {
            anyhow::bail!("line {line}, column {col} of the template: {message}")
        }
        Err(error) => anyhow::bail!("the template cannot be read: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::content::ContentForm;

    use super::form;

    #[test]
    fn a_template_is_checked_before_it_is_sent() {
        let text = b"user={{env \"USER\"}}\npassword={{secret \"password\"}} {{.Task.Slot}}\n";
        assert_eq!(form(Some("golang"), text).unwrap(), ContentForm::Template);
        assert_eq!(form(None, b"{{ no template").unwrap(), ContentForm::Plain);
        let refused = |driver, text: &[u8]| form(Some(driver), text).unwrap_err().to_string();
        assert!(refused("golang", b"a\nb={{env \"USER\"").starts_with("line 2, column "));
        assert!(refused("golang", b"{{secert \"x\"}}").ends_with("did you mean secret?"));
        assert!(refused("golang", b"ab\xff").contains("byte 2"));
        assert!(refused("jinja", b"x").contains("\"jinja\": golang is the one"));
    }
}
