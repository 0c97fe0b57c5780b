//! Spelling suggestions ("did you mean") for mistyped names.

/// Returns the known name closest to `key`, if it is within an edit distance of two. The limit is one for a
/// key of fewer than four characters.
pub fn nearest<'a>(key: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let allowed = if key.chars().count() < 4 { 1 } else { 2 };
    known
        .filter(|name| *name != "*")
        .map(|name| (distance(key, name), name))
        .filter(|(distance, _)| *distance <= allowed)
        .min()
        .map(|(_, name)| name)
}

/// Returns the suffix `; did you mean NAME?` for an error message, or an empty string if no name is close.
#[must_use]
pub fn did_you_mean<'a>(input: &str, known: impl Iterator<Item = &'a str>) -> String {
    nearest(input, known).map_or_else(String::new, |near| format!("; did you mean {near}?"))
}

/// Returns the edit distance between the first 40 characters of `a` and `b`. Swapping two adjacent characters
/// counts as one edit.
fn distance(a: &str, b: &str) -> usize {
    let (a, b): (Vec<char>, Vec<char>) = (a.chars().take(40).collect(), b.chars().collect());
    let mut rows = vec![vec![0_usize; b.len() + 1]; a.len() + 1];
    for i in 0..=a.len() {
        for j in 0..=b.len() {
            rows[i][j] = match (i, j) {
                (0, j) => j,
                (i, 0) => i,
                _ => {
                    let substitution_cost = usize::from(a[i - 1] != b[j - 1]);
                    let best = (rows[i - 1][j] + 1)
                        .min(rows[i][j - 1] + 1)
                        .min(rows[i - 1][j - 1] + substitution_cost);
                    let swapped = i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1];
                    if swapped {
                        best.min(rows[i - 2][j - 2] + 1)
                    } else {
                        best
                    }
                }
            };
        }
    }
    rows[a.len()][b.len()]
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
