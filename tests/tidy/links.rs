//! Checks the links of all Markdown files, and the paths of the guide that the code names.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::{Source, assert_no_violations, root, sources};

const GUIDE: &str = "deploy/guide/";

fn pages() -> Vec<Source> {
    let mut pages = sources(&[".md"]);
    for path in ["README.md", ".github/CONTRIBUTING.md", ".github/SECURITY.md"] {
        let text = fs::read_to_string(root().join(path)).expect("the page exists");
        pages.push(Source {
            path: path.to_owned(),
            text,
        });
    }
    pages
}

/// Returns the text outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2)
}

/// Returns the targets of a page's relative links.
fn links(text: &str) -> impl Iterator<Item = &str> {
    prose(text)
        .flat_map(|part| part.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| !target.contains(':'))
}

/// Returns the anchors that GitHub and mdBook give to a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let anchor = |heading: &str| {
        let title = heading
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
    };
    let lines = prose(text).flat_map(str::lines);
    lines.filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// Returns whether a link leads to a file and one of its headings. The built guide has only its own pages.
fn resolves(page: &str, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let root = root().canonicalize().expect("the root exists");
    let mut target = root.join(page);
    if !file.is_empty() {
        target.set_file_name(file);
    }
    let has_anchor = |path: &Path| fs::read_to_string(path).is_ok_and(|text| anchors(&text).contains(anchor));
    target.canonicalize().is_ok_and(|target| {
        // mdBook renames a README, and corrects only the summary's link to it.
        let keeps_its_name = !target.ends_with("README.md") || page.ends_with("SUMMARY.md");
        let is_built = !page.starts_with(GUIDE) || target.starts_with(root.join(GUIDE)) && keeps_its_name;
        is_built && (anchor.is_empty() || has_anchor(&target))
    })
}

#[test]
fn links_resolve() {
    let mut violations = Vec::new();
    for page in pages() {
        let broken = links(&page.text).filter(|link| !resolves(&page.path, link));
        violations.extend(broken.map(|link| format!("{}: {link}", page.path)));
    }
    assert_no_violations(
        "a link leads to an existing file and heading, and the guide links only to itself",
        &violations,
    );
}

#[test]
fn summary_lists_every_page_of_the_guide() {
    let summary = fs::read_to_string(root().join(GUIDE).join("SUMMARY.md")).expect("the guide's summary");
    let listed: BTreeSet<_> = links(&summary).chain(["SUMMARY.md"]).collect();
    let mut missing: Vec<_> = pages().into_iter().map(|page| page.path).collect();
    missing.retain(|path| {
        path.strip_prefix(GUIDE)
            .is_some_and(|page| !listed.contains(page))
    });
    assert_no_violations("mdBook builds only the pages in SUMMARY.md", &missing);
}

#[test]
fn pages_that_code_and_docs_name_exist() {
    let mut violations = Vec::new();
    let code = sources(&[".rs", ".proto", ".yaml", ".py", ".js", ".sh", "quickstart"]);
    for source in code.into_iter().chain(pages()) {
        for rest in source.text.split("guide/").skip(1) {
            let path = rest
                .split(|c: char| !c.is_alphanumeric() && !"-/.".contains(c))
                .next();
            let path = path.unwrap_or_default().trim_end_matches('.');
            if !root().join(GUIDE).join(path).exists() {
                violations.push(format!("{}: {path}", source.path));
            }
        }
    }
    assert_no_violations("a file names a page that the guide lacks", &violations);
}
