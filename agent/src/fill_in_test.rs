//! Tests of secret and config templates and their error messages.

use std::sync::Arc;

use shoal_proto::content::TEMPLATE_FUNCTIONS;

use super::{Filled, Raw, fill_in};
use crate::engine::Values;
use crate::secrets::FileKind;

fn filled(kind: FileKind, text: &str) -> Result<Filled, String> {
    let raw = |kind, name: &str, place: &str, full: &str, text: &str| Raw {
        kind,
        name: name.to_owned(),
        places: [place.to_owned(), full.to_owned()],
        bytes: text.as_bytes().to_vec(),
    };
    let file = raw(kind, "shop_site", "/etc/site", "/etc/site", text);
    let all = Arc::new(vec![
        raw(FileKind::Secret, "shop_key", "key", "/run/secrets/key", "s3cret"),
        raw(
            FileKind::Config,
            "shop_part",
            "/etc/part",
            "/etc/part",
            "part {{raw}}",
        ),
        file.clone(),
    ]);
    let own = |(k, v): (&str, &str)| (k.to_owned(), v.to_owned());
    let plain = [
        (".Node.Hostname", "h1"),
        (".Node.Platform.OS", "linux"),
        (".Task.Slot", "3"),
    ];
    let labels = [("tier", "front"), ("com.example.team", "shop")];
    let values = Values::new(plain.map(own).into(), labels.map(own).into());
    fill_in(
        &file,
        &all,
        &values,
        &["USER=anna".to_owned(), "EMPTY=".to_owned()],
    )
}

fn text(text: &str) -> String {
    String::from_utf8(filled(FileKind::Config, text).unwrap().bytes).unwrap()
}

fn refusal(text: &str) -> String {
    filled(FileKind::Config, text).err().unwrap()
}

#[test]
fn every_function_that_is_promised_is_there() {
    for name in TEMPLATE_FUNCTIONS {
        let words = refusal(&format!("{{{{{name}}}}}"));
        assert!(!words.contains("no function"), "{words}");
    }
    assert!(refusal("{{other}}").contains("no function"));
}

#[test]
fn a_template_sees_what_its_task_sees() {
    let site = "{{env \"USER\"}}@{{.Node.Hostname}}.{{.Task.Slot}} {{.Service.Labels.tier}} \
                {{index .Service.Labels \"com.example.team\"}} {{config \"/etc/part\"}}";
    assert_eq!(text(site), "anna@h1.3 front shop part {{raw}}");
    assert_eq!(
        text("{{if eq .Node.Platform.OS \"linux\"}}yes{{else}}no{{end}}"),
        "yes"
    );
    assert_eq!(
        text("{{env \"EMPTY\"}}{{index .Service.Labels \"none\"}}plain"),
        "plain"
    );
}

#[test]
fn a_config_that_holds_a_secret_is_kept_like_one() {
    let with = filled(
        FileKind::Config,
        "password={{secret \"key\"}} {{secret \"/run/secrets/key\"}}",
    )
    .unwrap();
    assert!(with.bytes == b"password=s3cret s3cret" && with.kind == FileKind::Secret);
    assert!(filled(FileKind::Config, "none").unwrap().kind == FileKind::Config);
}

#[test]
fn what_is_wrong_is_said_with_its_place_and_without_a_secret() {
    let wanted = "template of config shop_site, line 2, column 12: no secret of the task is called \"kee\": there is key";
    assert_eq!(refusal("\"kee\"\na={{secret \"kee\"}}"), wanted);
    let wanted = "template of config shop_site, line 1, column 7: no variable of the task is called \"X\": \
                  there is EMPTY, USER";
    assert_eq!(refusal("{{env \"X\"}}"), wanted);
    assert!(
        refusal("\n\n{{.Node.Nmae}}")
            .starts_with("template of config shop_site, line 3, column 8: there is no .Nmae")
    );
    let wanted = "template of config shop_site, line 2, column 3: there is no function evn";
    assert_eq!(refusal("\n{{evn \"X\"}}"), wanted);
    assert!(refusal("a\n{{env").starts_with("template of config shop_site, line 2, column "));
}

#[test]
fn a_template_that_would_never_end_is_stopped() {
    let large = "{{range 99999}}0123456789012345678901234567890{{end}}";
    assert!(refusal(large).contains("larger than 1024000 bytes"));
    assert!(filled(FileKind::Config, "{{range 9999999}}{{end}}").is_err());
}
