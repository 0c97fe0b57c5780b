//! Fuzzes the Compose loader with random mutations of the test cases. Every input must load or be rejected
//! with an error, and must not cause a panic. A default run takes a few seconds; set `PROPTEST_CASES=100000`
//! for a long one.

use std::fs;
use std::sync::LazyLock;

use proptest::prelude::*;
use shoal_ctl::compose::{self, Input, Level, Options, Report};
use shoal_ctl::render::diagnostic::{self, Style};

/// The `compose.yaml` of every test case, split into lines.
static SEEDS: LazyLock<Vec<Vec<String>>> = LazyLock::new(|| {
    let texts = super::cases()
        .into_iter()
        .map(|case| fs::read_to_string(case.join("compose.yaml")));
    texts
        .map(|text| text.unwrap_or_default().lines().map(str::to_owned).collect())
        .collect()
});

/// Fragments to insert into a line.
const PIECES: &[&str] = &[
    "\t",
    " ",
    "  ",
    "- ",
    ":",
    ": ",
    "{",
    "}",
    "[",
    "]",
    "'",
    "\"",
    "&a ",
    "*a",
    "<<: *a",
    "~",
    "!reset ",
    "!override ",
    "!!str ",
    "${",
    "${A:-",
    "$",
    "$$",
    "|",
    ">",
    "#",
    "---",
    "\\",
    "0",
    "-1",
    "99999999999999999999",
    "1e999",
    "\u{0}",
    "\u{feff}",
    "é",
    "\u{202e}",
    ",",
    "=",
    "/",
    "..",
    "extends: web",
    "include: compose.yaml",
];

/// A mutation of a file. Indexes are taken modulo the number of lines, columns or files.
#[derive(Debug, Clone)]
enum Mistake {
    Drop(usize),
    Repeat(usize, usize),
    Swap(usize, usize),
    Indent(usize, usize),
    Insert(usize, usize, &'static str),
    Cut(usize, usize),
    /// Inserts a line from another file.
    Foreign(usize, usize, usize),
}

fn mistake() -> impl Strategy<Value = Mistake> {
    let n = || any::<usize>();
    prop_oneof![
        n().prop_map(Mistake::Drop),
        (n(), n()).prop_map(|(a, b)| Mistake::Repeat(a, b)),
        (n(), n()).prop_map(|(a, b)| Mistake::Swap(a, b)),
        (n(), 0..12_usize).prop_map(|(a, b)| Mistake::Indent(a, b)),
        (n(), n(), prop::sample::select(PIECES)).prop_map(|(a, b, c)| Mistake::Insert(a, b, c)),
        (n(), n()).prop_map(|(a, b)| Mistake::Cut(a, b)),
        (n(), n(), n()).prop_map(|(a, b, c)| Mistake::Foreign(a, b, c)),
    ]
}

fn make(lines: &mut Vec<String>, mistake: &Mistake) {
    if lines.is_empty() {
        return;
    }
    let count = lines.len();
    let within = |line: &str, at: usize| {
        let at = at % (line.len() + 1);
        (0..=at)
            .rev()
            .find(|at| line.is_char_boundary(*at))
            .unwrap_or_default()
    };
    match mistake {
        Mistake::Drop(at) => drop(lines.remove(at % count)),
        Mistake::Repeat(from, to) => lines.insert(to % count, lines[from % count].clone()),
        Mistake::Swap(a, b) => lines.swap(a % count, b % count),
        Mistake::Indent(at, blanks) => {
            let line = &mut lines[at % count];
            *line = format!("{}{}", " ".repeat(*blanks), line.trim_start());
        }
        Mistake::Insert(at, column, piece) => {
            let line = &mut lines[at % count];
            line.insert_str(within(line, *column), piece);
        }
        Mistake::Cut(at, column) => {
            let line = &mut lines[at % count];
            line.truncate(within(line, *column));
        }
        Mistake::Foreign(file, from, to) => {
            let other = &SEEDS[file % SEEDS.len()];
            if let Some(line) = other.get(from % other.len().max(1)) {
                lines.insert(to % count, line.clone());
            }
        }
    }
}

fn load(texts: &[String], folder: &std::path::Path) -> Result<compose::Loaded, Box<Report>> {
    let input = |(at, text): (usize, &String)| Input::Text(format!("{at}.yaml"), text.clone());
    compose::load(&Options {
        files: texts.iter().enumerate().map(input).collect(),
        project_dir: Some(folder.to_owned()),
        stack_name: Some("st".to_owned()),
        profiles: vec!["*".to_owned()],
        ..Options::default()
    })
}

/// Runs the client-side steps of `stack check`, `stack config` and `stack deploy`. Asserts that a rejected
/// file has an error, and that the printed form of an accepted file gives the same specs.
fn survive(texts: &[String], folder: &std::path::Path) {
    let outcome = load(texts, folder);
    let report = match &outcome {
        Ok(loaded) => &loaded.report,
        Err(report) => report,
    };
    let _ = diagnostic::text(&report.sources, &report.findings, Style::Plain);
    let Ok(loaded) = outcome else {
        assert!(
            report.findings.count(Level::Error) > 0,
            "refused without a reason"
        );
        return;
    };
    let spec = compose::convert(&loaded.model, "st");
    let printed = compose::emit::yaml(&loaded.tree);
    match load(std::slice::from_ref(&printed), folder) {
        Ok(again) => assert_eq!(spec, compose::convert(&again.model, "st"), "{printed}"),
        Err(report) => panic!(
            "what is printed cannot be read:\n{printed}\n{:?}",
            report.findings
        ),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn files_with_mistakes_are_answered(
        seed in any::<usize>(),
        over in prop::option::of(any::<usize>()),
        mistakes in prop::collection::vec(mistake(), 1..6),
    ) {
        let case = &super::cases()[seed % SEEDS.len()];
        let mut lines = SEEDS[seed % SEEDS.len()].clone();
        for mistake in &mistakes {
            make(&mut lines, mistake);
        }
        let later = over.map(|at| SEEDS[at % SEEDS.len()].join("\n"));
        let texts: Vec<String> = std::iter::once(lines.join("\n")).chain(later).collect();
        survive(&texts, case);
    }
}
