//! Spelling suggestions ("did you mean") for mistyped names.
//!
//! [`did_you_mean`] is for a fixed vocabulary, such as Compose keys. [`suggest_names`] is for the names of objects,
//! which users often type without their stack's prefix.

use std::collections::BTreeSet;

const SUGGESTION_PREFIX: &str = "; did you mean ";
/// Maximum number of object names in one suggestion.
const SUGGESTIONS_MAX: usize = 5;

const fn max_distance(length: usize) -> usize {
    if length < 4 { 1 } else { 2 }
}

/// Returns the known name closest to `key`, if it is within an edit distance of two. The limit is one for a
/// key of fewer than four characters. Swapping two adjacent characters counts as one edit.
pub fn nearest<'a>(key: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // A long key would make the comparisons slow.
    let key: String = key.chars().take(40).collect();
    let max_distance = max_distance(key.chars().count());
    known
        // A wildcard entry is not a name to suggest.
        .filter(|name| *name != "*")
        .map(|name| (strsim::osa_distance(&key, name), name))
        .filter(|(distance, _)| *distance <= max_distance)
        .min()
        .map(|(_, name)| name)
}

/// Returns the suffix `; did you mean NAME?` for an error message, or an empty string if no name is close.
pub fn did_you_mean<'a>(input: &str, known: impl Iterator<Item = &'a str>) -> String {
    format_suggestion(nearest(input, known).map(str::to_owned).as_slice())
}

/// Returns the object names that tie for closest to `input`, sorted. Case and a missing stack prefix cost nothing, so
/// both `web` and `wbe` yield `blog_web` and `shop_web`.
pub fn near_names(input: &str, known: impl IntoIterator<Item: AsRef<str>>) -> Vec<String> {
    let input = input.to_ascii_lowercase();
    let ranked: BTreeSet<(usize, String)> = known
        .into_iter()
        .filter_map(|name| Some((name_distance(&input, name.as_ref())?, name.as_ref().to_owned())))
        .collect();
    let least = ranked.first().map(|(distance, _)| *distance);
    let closest = ranked
        .into_iter()
        .take_while(|(distance, _)| Some(*distance) == least);
    closest.take(SUGGESTIONS_MAX).map(|(_, name)| name).collect()
}

/// Returns the edit distance from `input` to `name` or to its part after any underscore, if that is small.
fn name_distance(input: &str, name: &str) -> Option<usize> {
    let (name, limit) = (name.to_ascii_lowercase(), max_distance(input.len()));
    std::iter::successors(Some(name.as_str()), |rest| Some(rest.split_once('_')?.1))
        // Comparing the lengths first bounds the work for a long input.
        .filter(|part| part.len().abs_diff(input.len()) <= limit)
        .map(|part| strsim::osa_distance(input, part))
        .filter(|distance| *distance <= limit && *distance < input.len())
        .min()
}

/// Returns the suffix of the error for an unknown object, such as `; did you mean blog_web or shop_web?`, or an empty
/// string. `known` must hold only names that the reader of the error may list.
pub fn suggest_names(input: &str, known: impl IntoIterator<Item: AsRef<str>>) -> String {
    let near = near_names(input, known);
    // A lookup can fail although the name is right, as for a volume on another node.
    if near.iter().any(|name| name == input) {
        return String::new();
    }
    format_suggestion(&near)
}

/// Returns the suffix `; did you mean A, B or C?`, or an empty string without names.
pub fn format_suggestion(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [name] => format!("{SUGGESTION_PREFIX}{name}?"),
        [others @ .., last] => format!("{SUGGESTION_PREFIX}{} or {last}?", others.join(", ")),
    }
}

/// Removes the suggestion from the end of an error message.
pub fn without_suggestion(message: &str) -> &str {
    let parts = message
        .strip_suffix('?')
        .and_then(|rest| rest.rsplit_once(SUGGESTION_PREFIX));
    parts.map_or(message, |(error, _)| error)
}

#[cfg(test)]
mod tests {
    use super::{SUGGESTIONS_MAX, did_you_mean, near_names, nearest, suggest_names};

    #[test]
    fn suggests_objects_with_or_without_their_stack() {
        let known = [
            "shop_web",
            "blog_web",
            "shop_web",
            "shop_web2",
            "my_shop_order_db",
            "shop_q",
        ];
        for (input, expected) in [
            ("web", "; did you mean blog_web or shop_web?"),
            ("WBE", "; did you mean blog_web or shop_web?"),
            ("shop-web", "; did you mean shop_web?"),
            ("order_db", "; did you mean my_shop_order_db?"),
            ("shop_web", ""),
            ("cache", ""),
            ("x", ""),
            ("", ""),
        ] {
            assert_eq!(suggest_names(input, known), expected, "{input}");
        }
        let many = (0..100).map(|number| format!("stack{number}_web"));
        assert_eq!(near_names("web", many).len(), SUGGESTIONS_MAX);
    }

    #[test]
    fn suggests_the_closest_name() {
        let known = ["Name", "ID", "CurrentState"];
        assert_eq!(nearest("Nmae", known.into_iter()), Some("Name"));
        assert_eq!(nearest("CurentState", known.into_iter()), Some("CurrentState"));
        assert_eq!(nearest("Colour", known.into_iter()), None);
        assert_eq!(did_you_mean("name", known.into_iter()), "; did you mean Name?");
    }
}
