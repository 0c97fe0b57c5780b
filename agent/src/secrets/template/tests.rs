//! Tests of secret and config templates and their error messages.

use std::sync::Arc;

use shoal_proto::object::content::TEMPLATE_FUNCTIONS;

use super::{RenderError, RenderedFile, SourceFile, render_blocking};
use crate::engine::PlaceholderValues;
use crate::secrets::FileKind;

/// Renders `text` as the file `shop_site` of a task that also has the secret `key` and the config
/// `/etc/part`. The latter contains `{{raw}}`, to show that an included file is not rendered itself.
fn render_file(kind: FileKind, text: &str) -> Result<RenderedFile, RenderError> {
    let source_file = |kind, name: &str, target: &str, path: &str, text: &str| SourceFile {
        kind,
        name: name.to_owned(),
        paths: [target.to_owned(), path.to_owned()],
        bytes: text.as_bytes().to_vec(),
    };
    let file = source_file(kind, "shop_site", "/etc/site", "/etc/site", text);
    let task_files = Arc::new(vec![
        source_file(FileKind::Secret, "shop_key", "key", "/run/secrets/key", "s3cret"),
        source_file(
            FileKind::Config,
            "shop_part",
            "/etc/part",
            "/etc/part",
            "part {{raw}}",
        ),
        file.clone(),
    ]);
    let to_owned = |(k, v): (&str, &str)| (k.to_owned(), v.to_owned());
    let fields = [
        (".Node.Hostname", "h1"),
        (".Node.Platform.OS", "linux"),
        (".Task.Slot", "3"),
    ];
    let labels = [("tier", "front"), ("com.example.team", "shop")];
    let values = PlaceholderValues {
        fields: fields.map(|(name, value)| (name, value.to_owned())).into(),
        labels: labels.map(to_owned).into(),
    };
    render_blocking(
        &file,
        &task_files,
        &values,
        &["USER=anna".to_owned(), "EMPTY=".to_owned()],
    )
}

fn render_text(text: &str) -> String {
    String::from_utf8(render_file(FileKind::Config, text).unwrap().bytes).unwrap()
}

fn render_error(text: &str) -> String {
    render_file(FileKind::Config, text).err().unwrap().to_string()
}

#[test]
fn all_documented_functions_exist() {
    for name in TEMPLATE_FUNCTIONS {
        let message = render_error(&format!("{{{{{name}}}}}"));
        assert!(!message.contains("unknown function"), "{message}");
    }
    assert!(render_error("{{other}}").contains("unknown function"));
}

#[test]
fn renders_env_placeholders_labels_and_configs() {
    let site = "{{env \"USER\"}}@{{.Node.Hostname}}.{{.Task.Slot}} {{.Service.Labels.tier}} \
                {{index .Service.Labels \"com.example.team\"}} {{config \"/etc/part\"}}";
    assert_eq!(render_text(site), "anna@h1.3 front shop part {{raw}}");
    assert_eq!(
        render_text("{{if eq .Node.Platform.OS \"linux\"}}yes{{else}}no{{end}}"),
        "yes"
    );
    assert_eq!(
        render_text("{{env \"EMPTY\"}}{{index .Service.Labels \"none\"}}plain"),
        "plain"
    );
}

#[test]
fn treats_a_config_that_includes_a_secret_as_a_secret() {
    let rendered = render_file(
        FileKind::Config,
        "password={{secret \"key\"}} {{secret \"/run/secrets/key\"}}",
    )
    .unwrap();
    assert!(rendered.bytes == b"password=s3cret s3cret" && rendered.kind == FileKind::Secret);
    assert!(render_file(FileKind::Config, "none").unwrap().kind == FileKind::Config);
}

#[test]
fn errors_give_the_position_and_leak_no_secret() {
    let expected = "template of config shop_site, line 2, column 12: the task has no secret named \"kee\"; available: \
         key";
    assert_eq!(render_error("\"kee\"\na={{secret \"kee\"}}"), expected);
    let expected = "template of config shop_site, line 1, column 7: the task has no environment variable named \"X\"; \
         available: EMPTY, USER";
    assert_eq!(render_error("{{env \"X\"}}"), expected);
    assert!(
        render_error("\n\n{{.Node.Nmae}}")
            .starts_with("template of config shop_site, line 3, column 8: unknown field .Nmae")
    );
    let expected = "template of config shop_site, line 2, column 3: unknown function evn";
    assert_eq!(render_error("\n{{evn \"X\"}}"), expected);
    assert!(render_error("a\n{{env").starts_with("template of config shop_site, line 2, column "));
}

#[test]
fn output_size_and_iterations_are_limited() {
    let large = "{{range 99999}}0123456789012345678901234567890{{end}}";
    assert!(render_error(large).contains("exceeds the limit of 1024000 bytes"));
    assert!(render_file(FileKind::Config, "{{range 9999999}}{{end}}").is_err());
}

#[test]
fn value_that_keeps_doubling_is_stopped() {
    let text = r#"{{if .Task.Slot}}{{$x := "a"}}{{range 27}}{{$x = print $x $x}}{{end}}{{len $x}}{{end}}"#;
    let expected =
        "template of config shop_site: the template exceeds the limit of 16 MiB of values: simplify it";
    assert_eq!(render_error(text), expected);
}
