//! Spelling suggestions ("did you mean") for mistyped names.

/// Returns the known name closest to `key`, if it is within an edit distance of two. The limit is one for a
/// key of fewer than four characters. Swapping two adjacent characters counts as one edit.
pub fn nearest<'a>(key: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // A long key would make the comparisons slow.
    let key: String = key.chars().take(40).collect();
    let max_distance = if key.chars().count() < 4 { 1 } else { 2 };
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
    nearest(input, known).map_or_else(String::new, |near| format!("; did you mean {near}?"))
}

#[cfg(test)]
mod tests {
    use super::{did_you_mean, nearest};

    #[test]
    fn suggests_the_closest_name() {
        let known = ["Name", "ID", "CurrentState"];
        assert_eq!(nearest("Nmae", known.into_iter()), Some("Name"));
        assert_eq!(nearest("CurentState", known.into_iter()), Some("CurrentState"));
        assert_eq!(nearest("Colour", known.into_iter()), None);
        assert_eq!(did_you_mean("name", known.into_iter()), "; did you mean Name?");
    }
}
