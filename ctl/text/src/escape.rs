//! Escapes untrusted text for the terminal. Names, errors and task output may contain line breaks and escape
//! sequences, which could forge table rows or clear the screen.

/// The start of a control sequence. One that ends with `m` sets a colour or a style.
const SEQUENCE_START: &str = "\x1b[";

/// Returns the text as one line. Line breaks and tabs become spaces, and other control characters are
/// escaped.
pub fn line(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' | '\r' | '\t' => out.push(' '),
            // Unicode line separators and bidirectional control characters.
            '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => out.extend(character.escape_unicode()),
            control if control.is_control() => out.push_str(&format!("\\x{:02x}", u32::from(control))),
            plain => out.push(plain),
        }
    }
    out
}

/// Like [`line()`], but keeps line breaks. Continuation lines are indented so that they cannot be mistaken
/// for separate messages.
pub fn paragraph(text: &str) -> String {
    text.lines().map(line).collect::<Vec<_>>().join("\n  ")
}

/// Like [`line()`], but keeps line breaks and tabs as they are.
pub fn text(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for part in text.split_inclusive(['\n', '\t']) {
        let content = part.trim_end_matches(['\n', '\t']);
        // A program with a terminal ends its lines with a carriage return too.
        out.push_str(&line(content.trim_end_matches('\r')));
        out.push_str(&part[content.len()..]);
    }
    out
}

/// Like [`text()`], but keeps the sequences that set a colour or a style. The last style ends with the text.
pub fn coloured(coloured: &str) -> String {
    let mut parts = coloured.split(SEQUENCE_START);
    let mut out = text(parts.next().unwrap_or_default());
    let mut is_styled = false;
    for part in parts {
        let after_numbers = part.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, ';' | ':'));
        if after_numbers.starts_with('m') {
            is_styled = !part.starts_with("0m") && !part.starts_with('m');
            out.push_str(SEQUENCE_START);
        } else {
            out.push_str(&line(SEQUENCE_START));
        }
        out.push_str(&text(part));
    }
    if is_styled {
        out.insert_str(out.trim_end_matches('\n').len(), "\x1b[0m");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::{coloured, line, paragraph, text};

    #[test]
    fn text_keeps_its_layout_and_a_log_its_colours() {
        assert_eq!(text("a\tb\r\n\n\rc\x1b[8m"), "a\tb\n\n c\\x1b[8m");
        assert_eq!(coloured("\x1b[1;31mred\x1b[0m\n"), "\x1b[1;31mred\x1b[0m\n");
        assert_eq!(
            coloured("\x1b[2K\x1b]0;title\x07\x1b[8mhidden\n"),
            "\\x1b[2K\\x1b]0;title\\x07\x1b[8mhidden\x1b[0m\n"
        );
    }

    #[test]
    fn control_characters_never_reach_the_terminal() {
        assert_eq!(line("a\u{1b}[2J\nb\u{9b}\u{202e}ü"), "a\\x1b[2J b\\x9b\\u{202e}ü");
        assert_eq!(paragraph("a\u{7}\nerror: b"), "a\\x07\n  error: b");
    }
}
