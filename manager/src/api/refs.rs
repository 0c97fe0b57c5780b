//! Resolves a user's reference to an object. Tries the name, then the full id, then a unique prefix or suffix
//! of the id.
//!
//! Tables show the end of an id, so the start of that end matches too. An id starts with its creation time, so objects
//! that were created together share a prefix.
//!
//! The error for an unknown name suggests similar ones. That reveals nothing: every role may list every kind of object
//! except operators, which only an admin's calls look up.

use std::borrow::Cow;
use std::sync::Arc;

use shoal_core::ops::content::ContentId;
use shoal_core::orchestrator::writer;
use shoal_core::state::{State, fold_name};
use shoal_proto::id::{StackId, is_partial_id};
use shoal_proto::object::content::Content;
use shoal_proto::object::network::Network;
use shoal_proto::object::node::Node;
use shoal_proto::object::operator::Operator;
use shoal_proto::object::service::Service;
use shoal_proto::object::stack::Stack;
use shoal_proto::object::task::Task;
use shoal_proto::suggest::{format_suggestion, near_names, suggest_names};
use tonic::{Code, Status};

use crate::names::task_name;

/// Maximum number of matches listed in an ambiguity error.
const LISTED_MAX: usize = 10;

/// An object that a reference may resolve to.
struct Candidate<'a, T, I> {
    id: I,
    name: Option<Cow<'a, str>>,
    object: &'a Arc<T>,
}

/// Resolves `reference` among the candidates. `kind` names the type of object in error messages.
fn find<T, I: AsRef<str>>(
    kind: &str,
    reference: &str,
    candidates: &[Candidate<'_, T, I>],
) -> Result<Arc<T>, Status> {
    if reference.is_empty() {
        return Err(Status::invalid_argument(format!(
            "no {kind} specified: give a name, an id, or a part of the id"
        )));
    }
    let folded = fold_name(reference);
    let is_named = |name: &Cow<'_, str>| fold_name(name) == folded;
    let named = candidates
        .iter()
        .filter(|candidate| candidate.name.as_ref().is_some_and(is_named));
    if let Some(found) = unique_match(kind, reference, named.collect())? {
        return Ok(found);
    }
    if let Some(exact) = candidates
        .iter()
        .find(|candidate| candidate.id.as_ref() == reference)
    {
        return Ok(exact.object.clone());
    }
    let partial_matches = candidates
        .iter()
        .filter(|candidate| is_partial_id(candidate.id.as_ref(), reference));
    unique_match(kind, reference, partial_matches.collect())?.ok_or_else(|| {
        let names = candidates
            .iter()
            .filter_map(|candidate| candidate.name.as_deref());
        let suggestion = suggest_names(reference, names);
        let list_command = match kind {
            "task" => "service ps SERVICE".to_owned(),
            other => format!("{other} ls"),
        };
        Status::not_found(format!(
            "{kind} {reference:?} not found: list them with `shoal {list_command}`{suggestion}"
        ))
    })
}

/// Returns the single match, `None` if there is no match, or an error that lists the ambiguous matches.
fn unique_match<T, I: AsRef<str>>(
    kind: &str,
    reference: &str,
    matches: Vec<&Candidate<'_, T, I>>,
) -> Result<Option<Arc<T>>, Status> {
    match matches.as_slice() {
        [] => Ok(None),
        [candidate] => Ok(Some(candidate.object.clone())),
        many => {
            let show = |candidate: &&Candidate<'_, T, I>| match &candidate.name {
                Some(name) => format!("{name} ({})", candidate.id.as_ref()),
                None => format!("{:?}", candidate.id.as_ref()),
            };
            let shown: Vec<String> = many.iter().take(LISTED_MAX).map(show).collect();
            let more = if many.len() > LISTED_MAX { ", …" } else { "" };
            Err(Status::invalid_argument(format!(
                "{kind} {reference:?} is ambiguous: it may mean {}{more}; use more of the id",
                shown.join(", ")
            )))
        }
    }
}

/// Defines one lookup function per row: `function(state iterator) -> type, kind, name of an object;`.
macro_rules! finders {
    ($($function:ident($all:ident) -> $object:ident, $kind:literal, $name:expr;)*) => {$(
        #[doc = concat!("Resolves a reference to a ", $kind, " by name, id or partial id.")]
        pub(crate) fn $function(state: &State, wanted: &str) -> Result<Arc<$object>, Status> {
            let name: fn(&$object) -> Option<Cow<'_, str>> = $name;
            let all = state.$all().map(|object| Candidate { id: object.id.text(), name: name(object), object });
            find($kind, wanted, &all.collect::<Vec<_>>())
        }
    )*};
}

finders! {
    scan_nodes(nodes) -> Node, "node", |node| Some(node.name());
    scan_services(services) -> Service, "service", |service| service.removed_at.is_none().then_some(service.name.as_str().into());
    scan_tasks(tasks) -> Task, "task", |_| None;
    network(networks) -> Network, "network", |network| Some(network.spec.name.as_str().into());
    stack_or_removed(stacks) -> Stack, "stack", |stack| stack.removed_at.is_none().then_some(stack.name.as_str().into());
}

/// Resolves a reference to a node. A host that replaces a lost one may share its name, so the error for an
/// ambiguous name has the state of each node.
pub(crate) fn node(state: &State, reference: &str) -> Result<Arc<Node>, Status> {
    let named = state
        .nodes()
        .filter(|node| fold_name(&node.name()) == fold_name(reference));
    let describe = |node: &Arc<Node>| {
        let address = node
            .status
            .addr
            .map(|address| format!(" at {address}"))
            .unwrap_or_default();
        format!(
            "{} ({}), which is {}{address}",
            node.name(),
            node.id,
            node.status.state
        )
    };
    match named
        .take(LISTED_MAX)
        .map(describe)
        .collect::<Vec<_>>()
        .as_slice()
    {
        [] | [_] => scan_nodes(state, reference),
        several => Err(Status::invalid_argument(format!(
            "node {reference:?} is ambiguous: it may mean {}; use the id",
            several.join(", or ")
        ))),
    }
}

/// Resolves a reference to a service, which may have been removed. Clients poll by name or full id, so those two are
/// looked up in the indexes instead of among all services.
pub(crate) fn service_or_removed(state: &State, reference: &str) -> Result<Arc<Service>, Status> {
    let named = state.service_named(reference);
    match named.or_else(|| state.service(reference.parse().ok()?)) {
        Some(service) => Ok(Arc::clone(service)),
        None => {
            scan_services(state, reference).or_else(|error| removed_writer(state, reference).ok_or(error))
        }
    }
}

/// Returns the removed service of this name whose task may still write to shared storage. It keeps its name for the
/// command that ends that wait.
fn removed_writer(state: &State, name: &str) -> Option<Arc<Service>> {
    let mut named = state
        .services()
        .filter(|service| fold_name(&service.name) == fold_name(name));
    let is_writing = |service: &&Arc<Service>| {
        let mut tasks = state.tasks_of_service(service.id);
        tasks.any(|task| writer::may_write(state, task))
    };
    named.find(is_writing).cloned()
}

/// Resolves a reference to an operator. A name that has been reused selects the operator that is not revoked, or
/// else the newest.
pub(crate) fn operator(state: &State, reference: &str) -> Result<Arc<Operator>, Status> {
    let is_named = |operator: &&Arc<Operator>| {
        operator
            .name
            .as_ref()
            .is_some_and(|name| name.eq_ignore_ascii_case(reference))
    };
    let named = state.operators().filter(is_named);
    if let Some(found) = named.max_by_key(|operator| operator.revoked_at.is_none()) {
        return Ok(found.clone());
    }
    let all = state.operators().map(|object| Candidate {
        id: object.id.text(),
        name: object.name.as_deref().map(Cow::from),
        object,
    });
    find("operator", reference, &all.collect::<Vec<_>>())
}

/// Resolves a reference to a secret or config.
pub(crate) fn content<I: ContentId>(state: &State, reference: &str) -> Result<Arc<Content<I>>, Status> {
    let all = I::all(state).map(|object| Candidate {
        id: object.id.to_string(),
        name: Some(object.name.as_str().into()),
        object,
    });
    find(I::NAME, reference, &all.collect::<Vec<_>>())
}

/// Resolves a reference to a service. Fails with `NotFound` if the service was removed.
pub(crate) fn service(state: &State, reference: &str) -> Result<Arc<Service>, Status> {
    let service = service_or_removed(state, reference)?;
    match service.removed_at {
        None => Ok(service),
        Some(_) => Err(Status::not_found(format!(
            "service {} ({}) was removed",
            service.name, service.id
        ))),
    }
}

/// Resolves a task's id or partial id.
pub(crate) fn task(state: &State, reference: &str) -> Result<Arc<Task>, Status> {
    scan_tasks(state, reference).map_err(|status| match status.code() {
        Code::NotFound if reference.contains('.') => Status::not_found(format!(
            "{}{}",
            status.message(),
            suggest_service(state, reference)
        )),
        _ => status,
    })
}

/// Returns a "did you mean" suffix for an unknown service or task name, or an empty string.
pub(crate) fn suggest_service(state: &State, reference: &str) -> String {
    format_suggestion(&near_services(state, reference))
}

/// Like [`suggest_service`], for a command that also accepts nodes and the names in `others`.
pub(crate) fn suggest_service_or_node(state: &State, reference: &str, others: &[&str]) -> String {
    let nodes = state.nodes().map(|node| node.name());
    let mut near = near_services(state, reference);
    near.extend(near_names(
        reference,
        nodes.chain(others.iter().copied().map(Cow::Borrowed)),
    ));
    near.sort();
    near.dedup();
    format_suggestion(&near)
}

/// Returns the similar service names. For a task's name, such as `web.2`, returns their tasks in that slot if they exist.
fn near_services(state: &State, reference: &str) -> Vec<String> {
    let (name, slot) = reference.split_once('.').unwrap_or((reference, ""));
    let with_slot = |name: String| {
        let wanted = format!("{name}.{slot}");
        let has_task = |service: &Arc<Service>| {
            state
                .tasks_of_service(service.id)
                .any(|task| task_name(state, task) == wanted)
        };
        if !slot.is_empty() && state.service_named(&name).is_some_and(has_task) {
            wanted
        } else {
            name
        }
    };
    let live = state.services().filter(|service| service.removed_at.is_none());
    near_names(name, live.map(|service| &service.name))
        .into_iter()
        .map(with_slot)
        .collect()
}

/// Resolves a reference to a stack. Fails with `NotFound` if the stack was removed.
pub(crate) fn stack(state: &State, reference: &str) -> Result<Arc<Stack>, Status> {
    let stack = stack_or_removed(state, reference)?;
    match stack.removed_at {
        None => Ok(stack),
        Some(_) => Err(Status::not_found(format!(
            "stack {} ({}) was removed",
            stack.name, stack.id
        ))),
    }
}

/// Returns the stack's name, or an empty string if there is no such stack.
pub(crate) fn stack_name(state: &State, stack: Option<StackId>) -> String {
    let stack = stack.and_then(|stack| state.stack(stack));
    stack.map(|stack| stack.name.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;
    use std::sync::Arc;

    use super::{Candidate, find};

    /// Resolves a reference among `(id, name)` pairs, and returns the id or the error message.
    fn resolve(reference: &str, all: &[(&str, Option<&str>)]) -> Result<String, String> {
        let objects: Vec<Arc<String>> = all.iter().map(|(id, _)| Arc::new((*id).to_owned())).collect();
        let candidates = all.iter().zip(&objects).map(|((id, name), object)| Candidate {
            id: *id,
            name: name.map(Cow::Borrowed),
            object,
        });
        find("service", reference, &candidates.collect::<Vec<_>>())
            .map(|found| found.to_string())
            .map_err(|error| error.message().to_owned())
    }

    /// The name of the second object is the id of the first.
    const ALL: &[(&str, Option<&str>)] = &[("abc1", Some("web")), ("abc2", Some("abc1")), ("xyz", None)];

    #[test]
    fn prefers_name_then_id_then_prefix() {
        assert_eq!(resolve("WEB", ALL).unwrap(), "abc1");
        assert_eq!(resolve("abc1", ALL).unwrap(), "abc2");
        assert_eq!(resolve("abc2", ALL).unwrap(), "abc2");
        assert_eq!(resolve("x", ALL).unwrap(), "xyz");
    }

    #[test]
    fn matches_an_id_suffix_unless_it_could_be_a_short_name() {
        let all = [("01xweb", Some("mail"))];
        assert_eq!(resolve("xweb", &all).unwrap(), "01xweb");
        assert!(resolve("web", &all).unwrap_err().contains("not found"));
    }

    #[test]
    fn matches_the_start_of_the_id_that_a_table_shows() {
        let all = [("0my0000000000webx11112222", Some("mail"))];
        assert_eq!(resolve("webx1", &all).unwrap(), all[0].0);
        assert!(resolve("web", &all).unwrap_err().contains("not found"));
    }

    #[test]
    fn ambiguous_prefix_lists_the_matches() {
        let error = resolve("abc", ALL).unwrap_err();
        assert!(error.contains("web (abc1), abc1 (abc2)"), "{error}");
    }

    #[test]
    fn not_found_error_names_the_reference() {
        assert_eq!(
            resolve("nothing", ALL).unwrap_err(),
            "service \"nothing\" not found: list them with `shoal service ls`"
        );
        assert!(
            resolve("wbe", ALL)
                .unwrap_err()
                .ends_with("list them with `shoal service ls`; did you mean web?")
        );
        let error = resolve("web", &[("1", Some("shop_web")), ("2", Some("blog_web"))]).unwrap_err();
        assert!(error.ends_with("did you mean blog_web or shop_web?"), "{error}");
        assert!(resolve("", ALL).unwrap_err().contains("give a name"));
    }
}
