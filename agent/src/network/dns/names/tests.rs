//! Tests of cluster name resolution. Each test builds a view (the networks, services and tasks that one node
//! knows) and resolves names from a client's address. `Answer::External` means that the name is not a cluster
//! name for that client, so the query would be forwarded.
//!
//! The fixtures refer to networks, services and tasks by number:
//!
//! - `address(n, host)` is `127.n.0.host`, on network `n`. `gateway(n)` is the node's own address there.
//! - `add_service(view, s, name, &[(n, aliases)])` gives service `s` the virtual IP `address(n, 200 + s)`.
//! - `add_task(view, t, s, slot)` adds a ready task of service `s` on node 1, at `address(n, t)` on each of
//!   the service's networks. `slot` is the replica number, or `None` in a global service. A task with a
//!   higher number is newer.

use std::assert_matches;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use shoal_proto::id::StackId;
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::time::Timestamp;

use super::super::testing::{
    add_network, add_service, add_task, address, gateway, network, node, resolve, resolve_type, service,
    set_not_ready, task, use_round_robin, view,
};
use super::{Answer, QueryType};
use crate::network::model::view::{EndpointState, Isolation, Preview, View};

/// Returns a view with four services:
///
/// 1. `shop_web` (alias `web`, tasks 1 and 2) on network 1, the front network.
/// 2. `shop_db` (aliases `db` and `Primary.DB`, task 3) on network 2, the back network.
/// 3. `shop_api` (alias `api`, task 4) on both.
/// 4. `lone` (no aliases, no tasks) on the front network.
fn shop() -> View {
    let mut view = view();
    add_network(&mut view, 1, "shop_front");
    add_network(&mut view, 2, "shop_back");
    add_service(&mut view, 1, "shop_web", &[(1, &["web"])]);
    add_service(&mut view, 2, "shop_db", &[(2, &["db", "Primary.DB"])]);
    add_service(&mut view, 3, "shop_api", &[(1, &["api"]), (2, &["api"])]);
    add_service(&mut view, 4, "lone", &[(1, &[])]);
    add_task(&mut view, 1, 1, Some(1));
    add_task(&mut view, 2, 1, Some(2));
    add_task(&mut view, 3, 2, Some(1));
    add_task(&mut view, 4, 3, Some(1));
    view
}

fn answer_with(addresses: &[Ipv4Addr]) -> Answer {
    Answer::Addresses(addresses.iter().copied().map(IpAddr::from).collect())
}

fn weighted(shares: &[(Ipv4Addr, usize)]) -> Answer {
    let shares = shares
        .iter()
        .map(|(address, count)| (IpAddr::from(*address), *count));
    Answer::Weighted(shares.collect())
}

/// The last byte of each virtual IP in `shop`.
const WEB: u8 = 201;
const DB: u8 = 202;
const API: u8 = 203;
const LONE: u8 = 204;

#[test]
fn resolves_names_on_the_client_networks() {
    let shop = shop();
    let (web, db, api) = (address(1, 1), address(2, 3), address(1, 4));
    let rows = [
        (web, "shop_web", answer_with(&[address(1, WEB)])),
        (web, "web", answer_with(&[address(1, WEB)])),
        (web, "api", answer_with(&[address(1, API)])),
        (web, "lone", answer_with(&[address(1, LONE)])),
        (web, "tasks.web", answer_with(&[address(1, 1), address(1, 2)])),
        (
            web,
            "tasks.shop_web",
            answer_with(&[address(1, 1), address(1, 2)]),
        ),
        (web, "web.2", answer_with(&[address(1, 2)])),
        (web, "shop_web.1", answer_with(&[address(1, 1)])),
        (web, "tasks.lone", answer_with(&[])),
        (web, "web.9", answer_with(&[])),
        (web, "web.02", Answer::External),
        // The client is not on the network of `shop_db`.
        (web, "db", Answer::External),
        (web, "shop_db", Answer::External),
        (web, "tasks.db", Answer::External),
        (db, "db", answer_with(&[address(2, DB)])),
        (db, "primary.db", answer_with(&[address(2, DB)])),
        (db, "tasks.primary.db", answer_with(&[address(2, 3)])),
        (db, "primary.db.1", answer_with(&[address(2, 3)])),
        (db, "web", Answer::External),
        // A task on both networks sees both, from either source address.
        (api, "web", answer_with(&[address(1, WEB)])),
        (api, "db", answer_with(&[address(2, DB)])),
        (address(2, 4), "web", answer_with(&[address(1, WEB)])),
        (web, "example.org", Answer::External),
        (web, "", Answer::External),
        (web, "tasks.", Answer::External),
        (web, ".1", Answer::External),
    ];
    for (client, name, answer) in rows {
        assert_eq!(
            resolve(&shop, client, name),
            answer,
            "query for {name:?} from {client}"
        );
    }
}

#[test]
fn resolves_on_the_first_shared_network() {
    let mut shop = shop();
    // `shop_back` sorts first.
    assert_eq!(
        resolve(&shop, address(1, 4), "api"),
        answer_with(&[address(2, API)])
    );
    assert_eq!(
        resolve(&shop, address(2, 4), "tasks.api"),
        answer_with(&[address(2, 4)])
    );
    shop.networks.get_mut(&network(1)).unwrap().name = "another".to_owned();
    assert_eq!(
        resolve(&shop, address(2, 4), "api"),
        answer_with(&[address(1, API)])
    );
}

#[test]
fn virtual_ip_resolves_without_tasks() {
    let mut shop = shop();
    shop.endpoints.clear();
    let standalone = address(1, 77);
    assert_eq!(resolve(&shop, standalone, "web"), answer_with(&[address(1, WEB)]));
    assert_eq!(resolve(&shop, standalone, "tasks.web"), answer_with(&[]));
    assert_eq!(resolve(&shop, standalone, "web.1"), answer_with(&[]));
}

#[test]
fn round_robin_returns_ready_tasks() {
    let mut shop = shop();
    use_round_robin(&mut shop, 1);
    let client = address(1, 4);
    assert_eq!(
        resolve(&shop, client, "web"),
        answer_with(&[address(1, 1), address(1, 2)])
    );
    set_not_ready(&mut shop, 1);
    assert_eq!(resolve(&shop, client, "web"), answer_with(&[address(1, 2)]));
    assert_eq!(
        resolve(&shop, client, "tasks.shop_web"),
        answer_with(&[address(1, 2)])
    );
    set_not_ready(&mut shop, 2);
    for name in ["web", "shop_web", "tasks.web"] {
        assert_eq!(resolve(&shop, client, name), answer_with(&[]), "{name}");
    }
    shop.endpoints.clear();
    assert_eq!(resolve(&shop, gateway(1), "web"), answer_with(&[]));
}

#[test]
fn slot_prefers_ready_then_newest_task() {
    let mut shop = shop();
    // Task 12 replaces task 2 in slot 2, and is not ready yet.
    add_task(&mut shop, 12, 1, Some(2));
    set_not_ready(&mut shop, 12);
    let client = address(1, 1);
    assert_eq!(resolve(&shop, client, "web.2"), answer_with(&[address(1, 2)]));
    set_not_ready(&mut shop, 2);
    assert_eq!(resolve(&shop, client, "web.2"), answer_with(&[address(1, 12)]));
}

#[test]
fn resolves_task_names() {
    let mut shop = shop();
    add_task(&mut shop, 5, 4, None);
    let client = address(1, 1);
    let rows = [
        (format!("shop_web.2.{}", task(2)), answer_with(&[address(1, 2)])),
        (format!("shop_web.2.{}", task(99)), answer_with(&[])),
        (format!("shop_db.1.{}", task(3)), Answer::External),
        (format!("lone.{}", node(1)), answer_with(&[address(1, 5)])),
        (format!("lone.{}", node(2)), answer_with(&[])),
        (
            format!("lone.{}.{}", node(1), task(5)),
            answer_with(&[address(1, 5)]),
        ),
        (format!("lone.x.{}", task(5)), Answer::External),
    ];
    for (name, answer) in rows {
        assert_eq!(resolve(&shop, client, &name), answer, "{name}");
    }
}

#[test]
fn other_record_types_get_an_empty_answer() {
    let shop = shop();
    for name in ["web", "tasks.web", "web.1", "web.9", "1.0.1.127.in-addr.arpa"] {
        assert_eq!(
            resolve_type(&shop, address(1, 1), QueryType::Other, name),
            answer_with(&[]),
            "{name}"
        );
    }
    let outside = resolve_type(&shop, address(1, 1), QueryType::Other, "example.org");
    assert_eq!(outside, Answer::External);
}

/// Returns the `shop` view with IPv6 enabled on the front network.
fn dual_shop() -> (View, Ipv6Prefix) {
    let mut shop = shop();
    let prefix: Ipv6Prefix = "fd12:3456:789a::/96".parse().unwrap();
    shop.networks.get_mut(&network(1)).unwrap().prefix = Some(prefix);
    (shop, prefix)
}

#[test]
fn resolves_aaaa_on_dual_stack_networks() {
    let (mut shop, prefix) = dual_shop();
    set_not_ready(&mut shop, 2);
    let ipv6_answer = |addresses: &[Ipv4Addr]| {
        let mapped = addresses.iter().map(|address| prefix.address(*address).into());
        Answer::Addresses(mapped.collect())
    };
    let (web, db) = (address(1, 1), address(2, 3));
    let rows = [
        (web, "web", ipv6_answer(&[address(1, WEB)])),
        (web, "shop_web", ipv6_answer(&[address(1, WEB)])),
        (web, "tasks.web", ipv6_answer(&[address(1, 1)])),
        (web, "web.1", ipv6_answer(&[address(1, 1)])),
        (web, "tasks.lone", answer_with(&[])),
        (web, "db", Answer::External),
        (web, "example.org", Answer::External),
        // On an IPv4-only network the name exists but has no AAAA record.
        (db, "db", answer_with(&[])),
        (db, "tasks.db", answer_with(&[])),
        (db, "db.1", answer_with(&[])),
    ];
    for (client, name, answer) in rows {
        let actual = resolve_type(&shop, client, QueryType::Aaaa, name);
        assert_eq!(actual, answer, "query for {name:?} from {client}");
    }
    use_round_robin(&mut shop, 1);
    assert_eq!(
        resolve_type(&shop, web, QueryType::Aaaa, "web"),
        ipv6_answer(&[address(1, 1)])
    );
    set_not_ready(&mut shop, 1);
    assert_eq!(
        resolve_type(&shop, gateway(1), QueryType::Aaaa, "web"),
        answer_with(&[])
    );
    assert_eq!(
        resolve_type(&shop, web, QueryType::Aaaa, "web"),
        ipv6_answer(&[web])
    );
}

#[test]
fn no_aaaa_for_tasks_on_ipv4_only_hosts() {
    let (mut shop, prefix) = dual_shop();
    let web = address(1, 1);
    // Task 2 moves to node 2, for which the view lists no IPv6 address.
    shop.endpoints
        .get_mut(&task(2))
        .expect("the endpoint exists")
        .node = node(2);
    let ipv6_answer = Answer::Addresses(vec![prefix.address(web).into()]);
    assert_eq!(
        resolve_type(&shop, web, QueryType::Aaaa, "tasks.web"),
        ipv6_answer
    );
    assert_eq!(
        resolve_type(&shop, web, QueryType::Aaaa, "web.2"),
        answer_with(&[])
    );
    assert_eq!(
        resolve(&shop, web, "tasks.web"),
        answer_with(&[web, address(1, 2)])
    );
}

#[test]
fn prefers_a_dual_stack_network_for_both_families() {
    let (shop, prefix) = dual_shop();
    // `shop_back` would sort first by name.
    let front = address(1, API);
    assert_eq!(resolve(&shop, address(1, 4), "api"), answer_with(&[front]));
    let ipv6_answer = Answer::Addresses(vec![prefix.address(front).into()]);
    assert_eq!(
        resolve_type(&shop, address(2, 4), QueryType::Aaaa, "api"),
        ipv6_answer
    );
}

#[test]
fn resolves_ipv6_reverse_names() {
    let (shop, prefix) = dual_shop();
    let reversed = |address: Ipv6Addr| {
        let digits = format!("{:032x}", address.to_bits());
        let digits = digits.chars().rev().map(|digit| format!("{digit}."));
        format!("{}ip6.arpa", digits.collect::<String>())
    };
    let rows = [
        (
            address(1, 2),
            Answer::Pointer(format!("shop_web.2.{}.shop_front", task(2))),
        ),
        (address(1, WEB), Answer::Pointer("shop_web".to_owned())),
        (address(1, 99), Answer::NxDomain),
        // The back network has no IPv6.
        (address(2, 3), Answer::External),
    ];
    for (ipv4, answer) in rows {
        let name = reversed(prefix.address(ipv4));
        assert_eq!(
            resolve_type(&shop, address(1, 1), QueryType::Ptr, &name),
            answer,
            "{ipv4}"
        );
    }
    let name = reversed(prefix.address(address(1, 2)));
    assert_eq!(
        resolve_type(&shop, address(1, 1), QueryType::Aaaa, &name),
        answer_with(&[])
    );
    for outside in [&reversed(Ipv6Addr::LOCALHOST), &name[2..], "ip6.arpa"] {
        let actual = resolve_type(&shop, address(1, 1), QueryType::Ptr, outside);
        assert_eq!(actual, Answer::External, "{outside}");
    }
}

#[test]
fn resolves_ipv4_reverse_names() {
    let mut shop = shop();
    add_task(&mut shop, 5, 4, None);
    let global = format!("lone.{}.{}.shop_front", node(1), task(5));
    let rows = [
        (
            "2.0.1.127",
            Answer::Pointer(format!("shop_web.2.{}.shop_front", task(2))),
        ),
        ("201.0.1.127", Answer::Pointer("shop_web".to_owned())),
        ("5.0.1.127", Answer::Pointer(global)),
        // An unused address, and an address on a network that the client is not attached to.
        ("99.0.1.127", Answer::NxDomain),
        ("3.0.2.127", Answer::NxDomain),
        ("8.8.8.8", Answer::External),
        ("2.0.1", Answer::External),
        ("1.2.0.1.127", Answer::External),
        ("300.0.1.127", Answer::External),
    ];
    for (reversed, answer) in rows {
        let name = format!("{reversed}.in-addr.arpa");
        let actual = resolve_type(&shop, address(1, 1), QueryType::Ptr, &name);
        assert_eq!(actual, answer, "{name}");
        let Answer::Pointer(name) = actual else { continue };
        assert_matches!(resolve(&shop, address(1, 1), &name), Answer::Addresses(found) if found.len() == 1);
    }
}

#[test]
fn alias_prefers_the_client_stack() {
    let mut view = view();
    add_network(&mut view, 1, "shared");
    add_service(&mut view, 1, "a_db", &[(1, &["db"])]);
    add_service(&mut view, 2, "b_db", &[(1, &["db"])]);
    add_service(&mut view, 3, "a_b_db", &[(1, &["db"])]);
    add_service(&mut view, 4, "b_web", &[(1, &["web"])]);
    add_service(&mut view, 5, "a_b_web", &[(1, &["web"])]);
    add_service(&mut view, 6, "c_web", &[(1, &["web"])]);
    // Tasks 4, 5 and 6 are clients in the stacks `b`, `a_b` and `c`.
    for s in 4..=6 {
        add_task(&mut view, s.into(), s, Some(1));
    }
    assert_eq!(
        resolve(&view, address(1, 4), "db"),
        answer_with(&[address(1, 202)])
    );
    assert_eq!(
        resolve(&view, address(1, 5), "db"),
        answer_with(&[address(1, 203)])
    );
    let all = weighted(&[(address(1, 201), 1), (address(1, 202), 1), (address(1, 203), 1)]);
    // Clients in a stack without `db`, or in no stack, see all three.
    assert_eq!(resolve(&view, address(1, 6), "db"), all);
    assert_eq!(resolve(&view, address(1, 99), "db"), all);
    for (t, s) in [(21, 1), (22, 2), (23, 2)] {
        add_task(&mut view, t, s, Some(t.into()));
    }
    let both = answer_with(&[address(1, 22), address(1, 23)]);
    assert_eq!(resolve(&view, address(1, 4), "tasks.db"), both);
    // A service name takes precedence over the aliases of other stacks.
    add_service(&mut view, 7, "db", &[(1, &[])]);
    for (client, host) in [(4, 202), (6, 207), (99, 207)] {
        assert_eq!(
            resolve(&view, address(1, client), "db"),
            answer_with(&[address(1, host)])
        );
    }
}

#[test]
fn another_stack_cannot_take_over_any_form_of_a_name() {
    let mut view = view();
    add_network(&mut view, 1, "a-shared");
    add_network(&mut view, 2, "private");
    add_service(&mut view, 1, "billing_web", &[(1, &[]), (2, &[])]);
    add_service(&mut view, 2, "billing_db", &[(2, &["db"])]);
    // The name of this service suggests that it belongs to `billing`.
    let taken = ["ledger", "db", "tasks.db", "db.1", "ledger.private"];
    add_service(&mut view, 3, "billing_eu_x", &[(1, &taken)]);
    for (s, stack) in [(1, 1), (2, 1), (3, 2)] {
        add_task(&mut view, s.into(), s, Some(1));
        view.services.get_mut(&service(s)).unwrap().stack = Some(StackId::new(Timestamp::from_ms(5), stack));
    }
    for t in [2, 3] {
        view.endpoints.get_mut(&task(t)).unwrap().names = vec!["ledger".to_owned()];
    }
    for name in taken {
        let own = address(2, if name == "db" { 202 } else { 2 });
        assert_eq!(resolve(&view, address(1, 1), name), answer_with(&[own]), "{name}");
    }
}

#[test]
fn shared_alias_is_weighted_by_ready_tasks() {
    let mut view = view();
    add_network(&mut view, 1, "shop");
    add_service(&mut view, 1, "shop_api", &[(1, &["api"])]);
    add_service(&mut view, 2, "shop_api-canary", &[(1, &["api-canary", "api"])]);
    add_service(&mut view, 3, "shop_web", &[(1, &["web"])]);
    // Another stack on the same network, with a name that starts with `shop_`.
    add_service(&mut view, 4, "shop_two_api", &[(1, &["api"])]);
    add_service(&mut view, 5, "shop_two_new", &[(1, &["api"])]);
    for (t, s) in [(11, 1), (12, 1), (13, 1), (21, 2), (31, 3), (41, 4)] {
        add_task(&mut view, t, s, Some(t.into()));
    }
    let (stable, canary) = (address(1, 201), address(1, 202));
    let web = address(1, 31);
    assert_eq!(resolve(&view, web, "api"), weighted(&[(stable, 3), (canary, 1)]));
    assert_eq!(resolve(&view, web, "api-canary"), answer_with(&[canary]));
    let tasks = [11, 12, 13, 21].map(|t| address(1, t));
    assert_eq!(resolve(&view, web, "tasks.api"), answer_with(&tasks));
    // A service without ready tasks is omitted while another service has some.
    set_not_ready(&mut view, 21);
    assert_eq!(resolve(&view, web, "api"), weighted(&[(stable, 3)]));
    for t in [11, 12, 13] {
        set_not_ready(&mut view, t);
    }
    assert_eq!(resolve(&view, web, "api"), weighted(&[(stable, 1), (canary, 1)]));
    assert_eq!(resolve_type(&view, web, QueryType::Aaaa, "api"), weighted(&[]));
    // A service without a virtual IP contributes its tasks. If neither has one, all tasks are returned.
    use_round_robin(&mut view, 1);
    add_task(&mut view, 14, 1, Some(4));
    add_task(&mut view, 15, 1, Some(5));
    add_task(&mut view, 22, 2, Some(2));
    let (task_14, task_15) = (address(1, 14), address(1, 15));
    assert_eq!(
        resolve(&view, web, "api"),
        weighted(&[(task_14, 1), (task_15, 1), (canary, 1)])
    );
    use_round_robin(&mut view, 2);
    assert_eq!(
        resolve(&view, web, "api"),
        answer_with(&[task_14, task_15, address(1, 22)])
    );
}

#[test]
fn tasks_keep_the_aliases_of_their_revision() {
    let mut shop = shop();
    // An update changed the alias, but task 1 still runs the old revision.
    let aliases = &mut shop.services.get_mut(&service(1)).unwrap().aliases;
    aliases.insert(network(1), vec!["site".to_owned()]);
    add_task(&mut shop, 2, 1, Some(2));
    let client = address(1, 1);
    let rows = [
        ("site", answer_with(&[address(1, WEB)])),
        ("web", answer_with(&[address(1, WEB)])),
        ("tasks.site", answer_with(&[address(1, 2)])),
        ("tasks.web", answer_with(&[address(1, 1)])),
        ("tasks.shop_web", answer_with(&[address(1, 1), address(1, 2)])),
    ];
    for (name, answer) in rows {
        assert_eq!(resolve(&shop, client, name), answer, "{name}");
    }
}

#[test]
fn alias_shadows_other_name_forms() {
    let mut view = view();
    add_network(&mut view, 1, "n");
    add_service(
        &mut view,
        1,
        "one",
        &[(1, &["tasks.two", "two.1", "db.example.org"])],
    );
    add_service(&mut view, 2, "two", &[(1, &[])]);
    for name in ["tasks.two", "two.1", "db.example.org", "one"] {
        assert_eq!(
            resolve(&view, gateway(1), name),
            answer_with(&[address(1, 201)]),
            "{name}"
        );
    }
    assert_eq!(resolve(&view, gateway(1), "example.org"), Answer::External);
}

#[test]
fn ingress_network_has_no_names() {
    let mut view = view();
    add_network(&mut view, 1, "ingress");
    view.networks.get_mut(&network(1)).unwrap().isolation = Isolation::Isolated;
    add_service(&mut view, 1, "web", &[(1, &[])]);
    add_task(&mut view, 1, 1, Some(1));
    assert_eq!(resolve(&view, address(1, 1), "web"), Answer::External);
    assert_eq!(resolve(&view, address(1, 1), "example.org"), Answer::External);
    let reverse_answer = resolve_type(&view, address(1, 1), QueryType::Ptr, "1.0.1.127.in-addr.arpa");
    assert_eq!(reverse_answer, Answer::NxDomain);
}

#[test]
fn refuses_clients_outside_cluster_networks() {
    let shop = shop();
    for client in [address(9, 1), Ipv4Addr::new(10, 0, 0, 1)] {
        assert_eq!(resolve(&shop, client, "web"), Answer::Refused);
        assert_eq!(resolve(&shop, client, "example.org"), Answer::Refused);
    }
    // A standalone container, the node itself, and a task that is newer than the view.
    for client in [Ipv4Addr::new(127, 1, 128, 5), gateway(1), address(1, 250)] {
        assert_eq!(resolve(&shop, client, "web"), answer_with(&[address(1, WEB)]));
    }
}

#[test]
fn does_not_forward_queries_from_an_internal_network() {
    let mut view = shop();
    for name in ["example.com", "8.8.8.8.in-addr.arpa"] {
        assert_eq!(
            resolve_type(&view, address(2, 3), QueryType::Ptr, name),
            Answer::External
        );
    }
    let back = view.networks.get_mut(&network(2)).unwrap();
    back.external_access = shoal_proto::net::view::ExternalAccess::Blocked;
    for name in ["example.com", "8.8.8.8.in-addr.arpa"] {
        assert_eq!(
            resolve_type(&view, address(2, 3), QueryType::Ptr, name),
            Answer::NxDomain
        );
    }
}

#[test]
fn only_the_preview_name_and_new_tasks_of_the_stack_resolve_new_tasks() {
    let mut shop = shop();
    assert_eq!(
        resolve(&shop, address(1, 1), "preview.api"),
        answer_with(&[address(1, 4)])
    );

    // Tasks 5 and 6 are the new tasks of `web` and `api`, in a blue-green release of their stack.
    let stack = Some(StackId::new(Timestamp::from_ms(5), 1));
    for (new_task, s) in [(5, 1), (6, 3)] {
        add_task(&mut shop, new_task, s, Some(1));
        shop.endpoints.get_mut(&task(new_task)).unwrap().is_preview = true;
        shop.services.get_mut(&service(s)).unwrap().preview = Some(Preview { weight: 0, stack });
    }
    for api_task in [4, 6] {
        shop.endpoints.get_mut(&task(api_task)).unwrap().names = vec!["api-host".to_owned()];
    }
    let (live_client, new_client) = (address(1, 1), address(1, 5));
    for name in ["tasks.api", "api.1", "api-host"] {
        assert_eq!(
            resolve(&shop, live_client, name),
            answer_with(&[address(1, 4)]),
            "{name}"
        );
        assert_eq!(
            resolve(&shop, new_client, name),
            answer_with(&[address(1, 6)]),
            "{name}"
        );
    }
    assert_eq!(
        resolve(&shop, live_client, "preview.shop_api"),
        answer_with(&[address(1, 6)])
    );
    assert_eq!(
        resolve(&shop, live_client, "preview.example.com"),
        Answer::External
    );
}

#[test]
fn standby_tasks_resolve_standby_tasks_or_else_live_ones() {
    let mut shop = shop();
    // Tasks 5 and 6 are the old tasks of `web` and `api`.
    for (old_task, s) in [(5, 1), (6, 3)] {
        add_task(&mut shop, old_task, s, Some(1));
        set_not_ready(&mut shop, old_task);
        shop.endpoints.get_mut(&task(old_task)).unwrap().standby = Some(EndpointState::Ready);
        shop.services.get_mut(&service(s)).unwrap().stack = Some(StackId::new(Timestamp::from_ms(5), 1));
    }
    let (live_client, old_client) = (address(1, 1), address(1, 5));
    let (live_api, old_api) = (answer_with(&[address(1, 4)]), answer_with(&[address(1, 6)]));
    for name in ["tasks.api", "api.1"] {
        assert_eq!(resolve(&shop, live_client, name), live_api, "{name}");
        assert_eq!(resolve(&shop, old_client, name), old_api, "{name}");
    }
    shop.endpoints.get_mut(&task(6)).unwrap().standby = Some(EndpointState::NotReady);
    assert_eq!(resolve(&shop, old_client, "tasks.api"), live_api);
}

#[test]
fn task_that_is_not_ready_resolves_its_services_names_to_itself() {
    let mut shop = shop();
    // Slot 0 holds the check of a release.
    add_task(&mut shop, 5, 1, Some(0));
    set_not_ready(&mut shop, 1);
    set_not_ready(&mut shop, 5);
    let (starting, ready, check) = (address(1, 1), address(1, 2), address(1, 5));
    for name in ["web", "shop_web", "web.shop_front"] {
        assert_eq!(resolve(&shop, starting, name), answer_with(&[starting]));
        assert_eq!(resolve(&shop, ready, name), answer_with(&[address(1, WEB)]));
        assert_eq!(resolve(&shop, check, name), answer_with(&[address(1, WEB)]));
    }
    assert_eq!(resolve(&shop, starting, "api"), answer_with(&[address(1, API)]));
    assert_eq!(resolve(&shop, starting, "tasks.web"), answer_with(&[ready]));
    use_round_robin(&mut shop, 1);
    assert_eq!(resolve(&shop, starting, "web"), answer_with(&[starting, ready]));
}
