use proptest::collection::vec;
use proptest::prelude::{Strategy, any, prop_assert, prop_assert_eq, proptest};
use proptest::sample::{select, subsequence};
use proptest::test_runner::{Config, RngSeed};

use super::*;

const ROUTES: &[&str] = &["/", "/a", "/A", "/ab", "/b", "/a/b", "/b/a", "/a/b/a"];

/// Returns a table in which every route is restricted.
fn table(routes: &[&'static str]) -> PathTable<&'static str> {
    let mut table = PathTable::default();
    for route in routes {
        table.insert(route, *route, true);
    }
    table
}

fn expected_route(routes: &[&'static str], path: &str) -> Option<&'static str> {
    let matches = |route: &&str| *route == "/" || format!("{path}/").starts_with(&format!("{route}/"));
    routes
        .iter()
        .copied()
        .filter(matches)
        .max_by_key(|route| route.len())
}

fn odd_path() -> impl Strategy<Value = String> {
    let names = select(
        &[
            "a", "a", "b", "b", "A", "x", "%61", "%2562", "", ".", "..", "%2e%2E", "a;x", ";", "..;",
        ][..],
    );
    let separators = select(&["/", "/", "/", "//", "%2f", "%252F", "\\", "%5C", ""][..]);
    vec((names, separators), 0..5).prop_map(|parts| {
        parts
            .iter()
            .fold("/".to_owned(), |path, (name, end)| path + name + end)
    })
}

/// The steps that servers take, in any order, to read a path.
const READING_STEPS: [fn(&str) -> String; 8] = [
    |path| decode(path).into_owned(),
    |path| decode(path).into_owned(),
    |path| path.replace('\\', "/"),
    |path| path.replace("//", "/"),
    str::to_lowercase,
    |path| {
        path.split('/')
            .map(|part| part.split(';').next().unwrap())
            .collect::<Vec<_>>()
            .join("/")
    },
    |path| path.replace("/./", "/"),
    |path| {
        let mut kept = Vec::new();
        for segment in path.split('/').skip(1) {
            match segment {
                ".." => drop(kept.pop()),
                _ => kept.push(segment),
            }
        }
        format!("/{}", kept.join("/"))
    },
];

proptest! {
    #![proptest_config(Config { cases: 5_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn the_longest_prefix_of_whole_segments_wins(
        routes in subsequence(ROUTES, 1..6),
        segments in vec(select(&["a", "b", "ab", "A", "a%2Fb"][..]), 0..5),
    ) {
        let (table, path) = (table(&routes), format!("/{}", segments.join("/")));
        for spelling in [path.clone(), path.replace('a', "%61")] {
            let found = table.find(&spelling).ok().map(|found| *found.route);
            prop_assert_eq!(found, expected_route(&routes, &path));
        }
    }

    #[test]
    fn no_reading_of_a_path_escapes_its_checks(
        routes in subsequence(ROUTES, 1..6),
        path in odd_path(),
        steps in subsequence(READING_STEPS.to_vec(), 0..=8).prop_shuffle(),
    ) {
        let table = table(&routes);
        let Ok(found) = table.find(&path) else { return Ok(()) };
        prop_assert!(found.guards.contains(&found.route));
        let read = steps.iter().fold(path, |path, step| step(&path));
        // A server that ignores case still reads `/A` as its route `/A`.
        let expected = expected_route(&routes, &read).filter(|route| *route != "/" || *found.route != "/A");
        prop_assert!(expected.is_none_or(|route| found.guards.contains(&&route)), "read as {}", read);
    }

    #[test]
    fn a_host_ignores_case_port_and_final_dot(name in "[a-zA-Z0-9.-]{0,9}[a-z]", end in "\\.?(:[0-9]{0,5})?") {
        let authority = format!("{name}{end}");
        prop_assert_eq!(host_name(&authority).unwrap(), name.to_lowercase());
    }

    #[test]
    fn a_host_cannot_carry_a_second_one(host in "a\\.test(:80)?[@/\\\\ ,#?%:]b\\.test(:80)?") {
        prop_assert_eq!(host_name(&host), Err(Refusal::InvalidHost));
    }

    #[test]
    fn no_text_causes_a_panic(text in any::<String>()) {
        let _ = (host_name(&text), table(ROUTES).find(&format!("/{text}")));
    }
}

#[test]
fn only_lookalikes_get_the_checks_of_a_route() {
    let table = table(&["/", "/admin", "/admin/open"]);
    let is_checked = |path| table.find(path).unwrap().guards.contains(&&"/admin");
    for path in [
        "//x/admin",
        "/;%2Fx/admin",
        "/adm%C4%B1n",
        "/admin.",
        "/admin%20",
        "/admin%00x",
        "/admin/OPEN",
    ] {
        assert!(is_checked(path), "{path}");
    }
    for path in [
        "/administrator",
        "/team%2Fadmin",
        "/docs/admin;v=1",
        "/admin/open/a%2Fb",
        "/a..b",
        "/100%",
    ] {
        assert!(!is_checked(path), "{path}");
    }
}

#[test]
fn only_a_sole_root_route_accepts_dot_dot() {
    assert!(table(&["/"]).find("/api/..%2Fx").is_ok());
    assert_eq!(
        table(&["/api"]).find("/api/..%2Fx").err(),
        Some(Refusal::InvalidPath)
    );
}
