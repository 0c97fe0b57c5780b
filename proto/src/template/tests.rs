//! Tests that the limits stop every way to amplify a template's cost, and change no ordinary result.

use gotmpl::{Template, Value};

use super::{BoundedTemplate, ELSE_BRANCHES_MAX};

fn run(text: &str) -> Result<String, String> {
    let engine =
        BoundedTemplate::default().with_function("large", |_| Ok(Value::String("x".repeat(500_000).into())));
    let result = engine.run(text, &Value::Nil).and_then(|result| result);
    result.map_err(|error| error.to_string())
}

fn else_chain(branches: usize) -> String {
    format!(
        "{{{{if 1}}}}first{}{{{{end}}}}",
        "{{- else if 0}}".repeat(branches)
    )
}

#[test]
fn results_equal_those_of_the_plain_engine() {
    for text in [
        "",
        " \n",
        r#"{{print 1 2 "a" nil}}|{{println "a" 1.5}}|{{printf "%05d %q %[1]x" 42 "b"}}|{{slice "abcd" 1 3}}"#,
        r#"{{html "<a>"}} {{"it's" | js}} {{urlquery "a b"}} {{len (print "ab" "c")}}"#,
        r#"{{eq 1 2 1}} {{ne "a" "a"}} {{if lt 1 2}}less{{end}} {{if ge 1 2}}no{{else if gt 2 1}}more{{end}}"#,
        r#"{{define "a"}}<{{.}}>{{end}}{{define "a"}} {{end}}{{template "a" 1}}{{block "b" 2}}{{.}}{{end}}"#,
        r#"{{range $i := 4}}{{if eq $i 1}}{{continue}}{{end}}{{$i}}{{else}}none{{end}}"#,
        r#"{{define "a"}}1{{end}}{{define "a"}}2{{end}}"#,
        r#"{{lt 1 "a"}}"#,
        &else_chain(50),
    ] {
        let plain = Template::new("")
            .parse(text)
            .and_then(|plain| plain.execute_to_string(&Value::Nil));
        assert_eq!(run(text), plain.map_err(|error| error.to_string()), "{text}");
    }
}

#[test]
fn growing_values_exceed_the_byte_limit() {
    let wide = format!(r#"{{{{printf "{}" 1}}}}"#, "%65535[1]d".repeat(1_000));
    let repeated = format!(r#"{{{{printf "{}" large}}}}"#, "%[1]s".repeat(1_000));
    for text in [
        r#"{{$x := "a"}}{{range 27}}{{$x = print $x $x}}{{end}}{{len $x}}"#,
        r#"{{$x := "a"}}{{range 27}}{{$x = printf "%s%s" $x $x}}{{end}}"#,
        r#"{{$x := "\\"}}{{range 27}}{{$x = js $x}}{{end}}"#,
        "{{range 1000}}{{$x := large}}{{end}}",
        "{{$x := large}}{{range 1000}}{{if eq $x $x}}{{end}}{{end}}",
        &wide,
        &repeated,
    ] {
        let error = run(text).unwrap_err();
        assert!(error.contains("16 MiB of values"), "{error}");
    }
}

#[test]
fn repetition_without_output_exceeds_the_step_limit() {
    // Each of 60 templates calls the next one twice.
    let call = |level: u32| format!(r#"{{{{template "t{level}"}}}}"#);
    let define = |level: u32| {
        format!(
            r#"{{{{define "t{level}"}}}}{}{{{{end}}}}"#,
            call(level + 1).repeat(2)
        )
    };
    let definitions: String = (0..60).map(define).collect();
    let doubling = format!(r#"{definitions}{{{{define "t60"}}}}{{{{end}}}}{}"#, call(0));
    let long_body = format!("{{{{range 99999}}}}{}{{{{end}}}}", "{{$x := 1}}".repeat(1_000));
    for text in [doubling, long_body] {
        let error = run(&text).unwrap_err();
        assert!(error.contains("1000000 steps"), "{error}");
    }
}

#[test]
fn long_else_chain_does_not_overflow_the_stack() {
    assert_eq!(run(&else_chain(ELSE_BRANCHES_MAX)).as_deref(), Ok("first"));
    let error = run(&else_chain(60_000)).unwrap_err();
    assert!(error.contains("`else if` branches"), "{error}");
}
