//! Admits the writes that affect routes.
//!
//! The check judges the state after a whole transaction, whichever request planned it. One deploy can therefore move
//! a route between services, or replace a proxy on port 80 with routes.

use shoal_proto::object::Cause;
use shoal_proto::object::service::{Service, ServiceSettings, TaskTemplate};
use shoal_proto::spec::route::Route;

use super::{ErrorKind, PlanError};
use crate::allocator::address::attached_networks;
use crate::allocator::route::{
    RouteConflict, check_password_file, check_proxy_ports, check_publisher, check_routes,
};
use crate::dispatcher::view::mesh_network;
use crate::state::{Change, Object, Proposal, State, Transaction};
use crate::status::CERTIFICATE_REMEDY;

pub const CLUSTER_ROUTES_MAX: usize = 5_000;

/// Fails if the transaction would cause a conflict.
///
/// A transaction that changes routes also rewrites the ingress object. Of two concurrent claims to a hostname, the
/// second then fails that object's version guard and is planned again.
pub fn admit(state: &State, transaction: &mut Transaction) -> Result<(), PlanError> {
    let changes_routes = transaction.services().any(|service| is_rerouted(state, service));
    let may_conflict = |change: &Change| {
        matches!(
            change,
            Change::Put(Object::Service(_) | Object::Secret(_) | Object::Ingress(_))
        )
    };
    if !(changes_routes || (state.has_routes() && transaction.changes.iter().any(may_conflict))) {
        return Ok(());
    }
    let mut after = state.clone();
    let proposal = Proposal::new(state.newest_time(), Cause::default(), vec![transaction.clone()]);
    // A transaction that fails here also fails when it is proposed, with the right error.
    if after
        .apply(state.index() + 1, &proposal)
        .results
        .iter()
        .any(Result::is_err)
    {
        return Ok(());
    }
    check(state, &after, transaction)?;
    if changes_routes {
        let count = after.routes().count();
        if count > CLUSTER_ROUTES_MAX {
            let message =
                format!("the cluster would have {count} routes, and the limit is {CLUSTER_ROUTES_MAX}");
            return Err(ErrorKind::LimitExceeded.error(message));
        }
        transaction.put(state.ingress().cloned().unwrap_or_default());
    }
    Ok(())
}

fn live_routes(service: &Service) -> &[Route] {
    if service.removed_at.is_some() {
        &[]
    } else {
        &service.settings.routes
    }
}

/// Returns whether a write of `service` changes its routes or their owner.
fn is_rerouted(state: &State, service: &Service) -> bool {
    let (stored, routes) = (state.service(service.id), live_routes(service));
    stored.map(|stored| live_routes(stored)).unwrap_or_default() != routes
        || (!routes.is_empty() && stored.is_some_and(|stored| stored.stack != service.stack))
}

fn check(before: &State, after: &State, transaction: &Transaction) -> Result<(), RouteConflict> {
    let Some(routed) = after.routed_services().next() else {
        return Ok(());
    };
    if !before.has_routes() || before.ingress_settings() != after.ingress_settings() {
        check_publisher(after, routed, routed)?;
        check_proxy_ports(after, routed)?;
    }
    for change in &transaction.changes {
        match change {
            Change::Put(Object::Service(service)) if service.removed_at.is_none() => {
                check_publisher(after, service, routed)?;
                if is_rerouted(before, service) {
                    check_routes(after, service, &service.settings.routes)?;
                }
            }
            Change::Put(Object::Secret(secret)) => {
                if let Some((_, route)) = after
                    .routes()
                    .find(|(_, route)| route.is_protected_by(&secret.name))
                {
                    check_password_file(after, route)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

impl From<RouteConflict> for PlanError {
    fn from(conflict: RouteConflict) -> Self {
        let kind = match conflict {
            RouteConflict::PasswordFile { .. } => ErrorKind::Invalid,
            _ => ErrorKind::AlreadyInUse,
        };
        kind.error(conflict.to_string())
    }
}

/// Returns the reasons why a service's routes will not work as its author expects.
pub(super) fn warnings(state: &State, settings: &ServiceSettings, template: &TaskTemplate) -> Vec<String> {
    let mut warnings = Vec::new();
    if settings.routes.is_empty() {
        return warnings;
    }
    let secure = settings.routes.iter().filter(|route| !route.plain_http);
    if state.ingress_settings().acme.is_none()
        && let Some(host) = secure
            .flat_map(Route::hosts)
            .find(|host| state.served_certificate(host).is_none())
    {
        warnings.push(format!(
            "{host} has no certificate: {CERTIFICATE_REMEDY} as an admin, or serve plain HTTP with `https: false`"
        ));
    }
    warnings.extend(super::ingress::selection_warning(state));
    let mut networks = attached_networks(template).filter_map(|id| state.network(id));
    if let Some(encrypted) = networks.find(|network| network.spec.is_encrypted())
        && let Some(used) = mesh_network(state, template).and_then(|id| state.network(id))
        && !used.spec.is_encrypted()
    {
        warnings.push(format!(
            "routed requests cross nodes unencrypted, on network {} and not {}: give the service an encrypted network \
             as its only one that is not internal",
            used.spec.name, encrypted.spec.name
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {

    use shoal_proto::object::stack::StackSpec;

    use super::*;
    use crate::ops::stack::RequestMode;
    use crate::ops::stack::deploy::Prune;
    use crate::ops::stack::fixture::{StackFixture, fixture_with_shop, service};

    const HOST: &str = "shop.example.com";

    fn plan(fixture: &mut StackFixture, spec: &StackSpec) -> Result<Transaction, String> {
        let planned = fixture.plan_deploy(spec, Prune::Nothing, RequestMode::Apply);
        let mut transaction = planned.unwrap().transaction;
        admit(&fixture.state, &mut transaction).map_err(|error| error.to_string())?;
        Ok(transaction)
    }

    fn deploy(fixture: &mut StackFixture, spec: &StackSpec) -> Result<(), String> {
        plan(fixture, spec).map(|transaction| fixture.apply(transaction))
    }

    fn stack(name: &str, host: &str) -> StackSpec {
        let mut web = service(&format!("{name}_web"), "nginx:1");
        web.settings.routes.push(Route::new(host, 80));
        StackSpec {
            name: name.to_owned(),
            services: vec![web],
            networks: Vec::new(),
            secrets: Vec::new(),
            configs: Vec::new(),
            on_failure: None,
        }
    }

    #[test]
    fn only_one_of_two_concurrent_claims_to_a_hostname_commits() {
        let mut fixture = StackFixture::new();
        // The first round creates the ingress object, and the second finds it unchanged.
        for host in ["a.test", "b.test"] {
            let [first, second] =
                ["shop", "blog"].map(|name| plan(&mut fixture, &stack(name, host)).unwrap());
            fixture.apply(first);
            let state = &mut fixture.state;
            let proposal = Proposal::new(state.newest_time(), Cause::default(), vec![second]);
            assert!(state.apply(state.index() + 1, &proposal).results[0].is_err());
            let error = deploy(&mut fixture, &stack("blog", host)).unwrap_err();
            assert!(error.contains("belongs to stack shop"), "{error}");
        }
    }

    #[test]
    fn a_redirect_claims_its_hostname() {
        let (mut fixture, mut shop) = (StackFixture::new(), stack("shop", HOST));
        shop.services[0].settings.routes[0]
            .redirect_from
            .push("www.test".to_owned());
        deploy(&mut fixture, &shop).unwrap();
        assert!(fixture.state.https_hosts().eq([HOST, "www.test"]));
        let mut blog = stack("blog", "www.test");
        assert!(
            deploy(&mut fixture, &blog)
                .unwrap_err()
                .contains("www.test belongs to stack shop")
        );
        blog.services[0].settings.routes[0].host = "blog.test".to_owned();
        blog.services[0].settings.routes[0]
            .redirect_from
            .push(HOST.to_owned());
        assert!(
            deploy(&mut fixture, &blog)
                .unwrap_err()
                .contains("belongs to stack shop")
        );
    }

    #[test]
    fn one_deploy_moves_a_route_but_cannot_duplicate_it() {
        let (mut fixture, mut spec) = fixture_with_shop();
        spec.services[0].settings.routes.push(Route::new(HOST, 80));
        deploy(&mut fixture, &spec).unwrap();
        spec.services[1].settings.routes.push(Route::new(HOST, 80));
        let error = deploy(&mut fixture, &spec).unwrap_err();
        assert!(error.contains("already leads to service shop_web"), "{error}");
        spec.services[0].settings.routes.clear();
        deploy(&mut fixture, &spec).unwrap();
    }

    #[test]
    fn one_deploy_replaces_a_published_port_with_a_route() {
        let (mut fixture, mut spec) = fixture_with_shop();
        spec.services[0].settings.ingress_ports[0].published_port = 443;
        deploy(&mut fixture, &spec).unwrap();
        spec.services[1].settings.routes.push(Route::new(HOST, 80));
        let error = deploy(&mut fixture, &spec).unwrap_err();
        assert!(error.contains("shop_web publishes port 443"), "{error}");
        spec.services[0].settings.ingress_ports.clear();
        deploy(&mut fixture, &spec).unwrap();
    }

    #[test]
    fn password_file_cannot_be_replaced_with_an_invalid_one() {
        let (mut fixture, mut spec) = fixture_with_shop();
        spec.services[0].settings.routes.push(Route {
            basic_auth: Some("shop_key".to_owned()),
            ..Route::new(HOST, 80)
        });
        spec.secrets[0].digest =
            fixture.upload(b"ann:$2b$05$abcdefghijklmnopqrstuua6F24UssnnXeyPXvJlLDMh9NzaVhdeu");
        deploy(&mut fixture, &spec).unwrap();
        spec.secrets[0].digest = fixture.upload(b"ann:plain");
        let error = deploy(&mut fixture, &spec).unwrap_err();
        assert!(error.contains("shop_key cannot be the password file"), "{error}");
    }
}
