use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

use super::{FittedTable, render, text_width};

fn tasks(width: usize) -> FittedTable {
    let image = format!("web@sha256:{}", "0123456789abcdef".repeat(4));
    let error = "the container ran out of memory and was killed";
    let rows = [
        ["a1b2c3", "shop_web.1", &image, "", ""],
        ["d4e5f6", " \\_ shop_web.1", "web:1", error, ""],
    ];
    render(
        &["ID", "NAME", "IMAGE", "ERROR", "PORTS"],
        &rows,
        &["ID", "IMAGE"],
        width,
    )
}

#[test]
fn wide_terminal_shows_every_column() {
    let table = tasks(120);
    assert!(table.text.starts_with("ID       NAME") && table.text.contains("PORTS"));
    assert!(table.hidden.is_empty());
}

#[test]
fn hides_the_least_useful_column_and_wraps_reasons() {
    let table = tasks(66);
    let expected = [
        "NAME            IMAGE                    ERROR",
        "shop_web.1      web@sha256:0123456789ab",
        " \\_ shop_web.1  web:1                    the container ran out of",
        "                                         memory and was killed",
    ];
    assert_eq!(Vec::from_iter(table.text.lines()), expected);
    assert_eq!(table.hidden, ["ID"]);
    assert_eq!(tasks(50).hidden, ["IMAGE"], "a narrower column uses the room");
}

#[test]
fn names_stay_whole() {
    for width in 10..120 {
        assert_eq!(tasks(width).text.matches("shop_web.1").count(), 2, "{width}");
    }
    assert!(tasks(20).text.starts_with("NAME: shop_web.1\n\nNAME:"));
}

#[test]
fn wide_characters_take_two_columns() {
    let table = render(&["NAME", "BY"], &[["日本語", "ann"]], &[], 80);
    assert_eq!(table.text, "NAME     BY\n日本語   ann\n");
}

proptest! {
    #[test]
    fn fits_any_width_without_losing_text(row in ["[x日 ]{0,40}"; 3], width in 2..130_usize) {
        let text = render(&["A", "B", "C"], &[&row], &[], width).text;
        prop_assert!(text.lines().all(|line| text_width(line) <= width), "{}", text);
        prop_assert_eq!(text.matches(['x', '日']).count(), row.concat().matches(['x', '日']).count());
    }
}

#[test]
fn message_breaks_between_words_and_not_in_a_command() {
    let wrapped = super::wrap_message("error: no such node: run `shoal node ls --all` first\n  next", 16);
    assert_eq!(
        wrapped,
        "error: no such\n  node: run\n  `shoal node ls --all`\n  first\n  next"
    );
}
