//! Tests of the routes after a rollback. `/admin:81 pw=ops 10.0.0.0/8` is a path of `a.test` with its port, its password
//! file and its allowed addresses.

use super::*;

fn routes(text: &str) -> Vec<Route> {
    let route = |text: &str| {
        let mut words = text.split_whitespace();
        let (path, port) = words.next()?.split_once(':').unwrap();
        let mut route = Route::new("a.test", port.parse().unwrap());
        path.clone_into(&mut route.path);
        for word in words {
            match word.strip_prefix("pw=") {
                Some(secret) => route.basic_auth = Some(secret.to_owned()),
                None if word == "http" => route.plain_http = true,
                None => route.allow.push(word.to_owned()),
            }
        }
        Some(route)
    };
    text.split(',').filter_map(route).collect()
}

fn rerouting(before: &str, after: &str) -> Rerouting {
    Rerouting {
        before: routes(before),
        after: routes(after),
    }
}

#[test]
fn each_location_keeps_the_stricter_rule() {
    for (before, earlier, expected) in [
        ("/:90 pw=ops", "/:80", "/:80 pw=ops"),
        ("/:90 pw=new", "/:80 pw=old", "/:80 pw=new"),
        ("/:90 pw=ops", "/:80 http", "/:80 pw=ops"),
        ("/:90 ::1", "/:80 http pw=ops", "/:80 http pw=ops ::1"),
        ("/:90", "/:80 pw=ops ::1", "/:80 pw=ops ::1"),
        ("/:90 10.1.0.0/16", "/:80 10.0.0.0/8", "/:80 10.1.0.0/16"),
        ("/:90 10.0.0.0/8", "/:80 10.1.0.0/16", "/:80 10.1.0.0/16"),
        (
            "/:90 10.0.0.1 10.0.0.2",
            "/:80 10.0.0.2 10.0.0.3",
            "/:80 10.0.0.2",
        ),
        ("/:90 10.0.0.1", "/:80 10.0.0.3", "/:80 10.0.0.1"),
        ("/:90, /admin:91 pw=ops", "/:80", "/:80, /admin:80 pw=ops"),
        ("/:90 pw=ops", "/:80, /api:81", "/:80 pw=ops, /api:81 pw=ops"),
        ("/:90 pw=ops, /api:91", "/:80, /api:81", "/:80 pw=ops, /api:81"),
        ("/:90 pw=ops, /admin:91 pw=ops", "/:80", "/:80 pw=ops"),
        ("/api:91 pw=ops", "/apis:81", "/apis:81"),
        ("/:90 pw=ops", "", ""),
    ] {
        let mut services = [rerouting(before, earlier)];
        let notes = keep(&mut services, &[]);
        assert_eq!(services[0].after, routes(expected), "{before} -> {earlier}");
        assert_eq!(notes.is_empty(), earlier == expected, "{notes:?}");
    }
}

#[test]
fn restrictions_follow_a_location_to_another_service() {
    let mut services = [rerouting("/:80", "/:80"), rerouting("/admin:90 pw=ops", "")];
    keep(&mut services, &[]);
    assert_eq!(services[0].after, routes("/:80, /admin:80 pw=ops"));
    assert_eq!(services[1].after, []);

    let mut services = [rerouting("", "/:80"), rerouting("/:90 pw=ops", "")];
    keep(&mut services, &[]);
    assert_eq!(services[0].after, routes("/:80 pw=ops"));
    assert_eq!(services[1].after, []);
}

#[test]
fn a_route_stays_if_its_requests_would_fall_to_a_service_that_does_not_roll_back() {
    let mut services = [rerouting("/admin:90 pw=ops", "")];
    keep(&mut services, &[&routes("/:80")[0]]);
    assert_eq!(services[0].after, routes("/admin:90 pw=ops"));
}
