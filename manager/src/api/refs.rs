//! Resolves a user's reference to an object. Tries the name, then the full id, then a unique prefix or suffix
//! of the id.
//!
//! Suffixes match because tables show the end of an id. An id starts with its creation time, so objects that
//! were created together share a prefix.

use std::borrow::Cow;
use std::sync::Arc;

use shoal_core::content::ContentId;
use shoal_core::state::{State, fold_name};
use shoal_proto::content::Content;
use shoal_proto::id::StackId;
use shoal_proto::nearest::hint;
use shoal_proto::network::Network;
use shoal_proto::node::Node;
use shoal_proto::service::Service;
use shoal_proto::stack::Stack;
use shoal_proto::task::Task;
use tonic::Status;

/// Maximum number of matches listed in an ambiguity error.
const LISTED_MAX: usize = 10;

/// An object that a reference may resolve to.
struct Candidate<'a, T, I> {
    id: I,
    name: Option<Cow<'a, str>>,
    object: &'a Arc<T>,
}

fn find<T, I: AsRef<str>>(kind: &str, wanted: &str, all: &[Candidate<'_, T, I>]) -> Result<Arc<T>, Status> {
    if wanted.is_empty() {
        return Err(Status::invalid_argument(format!(
            "no {kind} named: give a name, an id, or a part of the id"
        )));
    }
    let folded = fold_name(wanted);
    let is_named = |name: &Cow<'_, str>| fold_name(name) == folded;
    let named = all.iter().filter(|one| one.name.as_ref().is_some_and(is_named));
    if let Some(found) = only(kind, wanted, named.collect())? {
        return Ok(found);
    }
    if let Some(exact) = all.iter().find(|one| one.id.as_ref() == wanted) {
        return Ok(exact.object.clone());
    }
    let near = hint(wanted, all.iter().filter_map(|one| one.name.as_deref()));
    let parts = all.iter().filter(|one| is_part(one.id.as_ref(), wanted));
    only(kind, wanted, parts.collect())?.ok_or_else(|| {
        let list = match kind {
            "task" => "service ps SERVICE".to_owned(),
            other => format!("{other} ls"),
        };
        Status::not_found(format!(
            "no {kind} {wanted:?} is known: `shoal {list}` lists them{near}"
        ))
    })
}

/// Returns whether `typed` is a prefix or suffix of `id`.
pub(crate) fn is_part(id: &str, typed: &str) -> bool {
    id.starts_with(typed) || id.ends_with(typed)
}

/// Returns the single match, `None` if there is no match, or an error that lists the ambiguous matches.
fn only<T, I: AsRef<str>>(
    kind: &str,
    wanted: &str,
    matches: Vec<&Candidate<'_, T, I>>,
) -> Result<Option<Arc<T>>, Status> {
    match matches.as_slice() {
        [] => Ok(None),
        [one] => Ok(Some(one.object.clone())),
        many => {
            let show = |one: &&Candidate<'_, T, I>| match &one.name {
                Some(name) => format!("{} ({name})", one.id.as_ref()),
                None => one.id.as_ref().to_owned(),
            };
            let listed: Vec<String> = many.iter().take(LISTED_MAX).map(show).collect();
            let more = if many.len() > LISTED_MAX { ", …" } else { "" };
            Err(Status::invalid_argument(format!(
                "{kind} {wanted:?} is ambiguous: it may mean {}{more}; use more of the id",
                listed.join(", ")
            )))
        }
    }
}

macro_rules! finders {
    ($($function:ident($all:ident) -> $object:ident, $kind:literal, $name:expr;)*) => {$(
        #[doc = concat!("The ", $kind, " that is meant.")]
        pub(crate) fn $function(state: &State, wanted: &str) -> Result<Arc<$object>, Status> {
            let name: fn(&$object) -> Option<Cow<'_, str>> = $name;
            let all = state.$all().map(|object| Candidate { id: object.id.text(), name: name(object), object });
            find($kind, wanted, &all.collect::<Vec<_>>())
        }
    )*};
}

finders! {
    node(nodes) -> Node, "node", |node| Some(node.name());
    service_or_removed(services) -> Service, "service", |service| service.removed_at.is_none().then_some(service.name.as_str().into());
    task(tasks) -> Task, "task", |_| None;
    network(networks) -> Network, "network", |network| Some(network.spec.name.as_str().into());
    stack_or_removed(stacks) -> Stack, "stack", |stack| stack.removed_at.is_none().then_some(stack.name.as_str().into());
}

/// Resolves a reference to a secret or config.
pub(crate) fn content<I: ContentId>(state: &State, wanted: &str) -> Result<Arc<Content<I>>, Status> {
    let all = I::all(state).map(|object| Candidate {
        id: object.id.to_string(),
        name: Some(object.name.as_str().into()),
        object,
    });
    find(I::NAME, wanted, &all.collect::<Vec<_>>())
}

/// Resolves a reference to a service. Fails with `NotFound` if the service was removed.
pub(crate) fn service(state: &State, wanted: &str) -> Result<Arc<Service>, Status> {
    let service = service_or_removed(state, wanted)?;
    match service.removed_at {
        None => Ok(service),
        Some(_) => Err(Status::not_found(format!(
            "service {} ({}) was removed",
            service.name, service.id
        ))),
    }
}

/// Returns a "did you mean" suffix for an unknown service or task name, or an empty string if no service name
/// is similar.
pub(crate) fn near_service(state: &State, wanted: &str) -> String {
    let name = wanted.split_once('.').map_or(wanted, |(service, _)| service);
    let there = state.services().filter(|service| service.removed_at.is_none());
    hint(name, there.map(|service| service.name.as_str()))
}

/// Resolves a reference to a stack. Fails with `NotFound` if the stack was removed.
pub(crate) fn stack(state: &State, wanted: &str) -> Result<Arc<Stack>, Status> {
    let stack = stack_or_removed(state, wanted)?;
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

    fn ask(wanted: &str, all: &[(&str, Option<&str>)]) -> Result<String, String> {
        let objects: Vec<Arc<String>> = all.iter().map(|(id, _)| Arc::new((*id).to_owned())).collect();
        let candidates = all.iter().zip(&objects).map(|((id, name), object)| Candidate {
            id: *id,
            name: name.map(Cow::Borrowed),
            object,
        });
        find("service", wanted, &candidates.collect::<Vec<_>>())
            .map(|found| found.to_string())
            .map_err(|error| error.message().to_owned())
    }

    const ALL: &[(&str, Option<&str>)] = &[("abc1", Some("web")), ("abc2", Some("abc1")), ("xyz", None)];

    #[test]
    fn a_name_goes_before_an_id_and_an_id_before_a_prefix() {
        assert_eq!(ask("WEB", ALL).unwrap(), "abc1");
        assert_eq!(ask("abc1", ALL).unwrap(), "abc2");
        assert_eq!(ask("abc2", ALL).unwrap(), "abc2");
        assert_eq!(ask("x", ALL).unwrap(), "xyz");
    }

    #[test]
    fn the_end_of_an_id_as_tables_show_it_is_enough() {
        assert_eq!(ask("yz", ALL).unwrap(), "xyz");
        assert_eq!(ask("c2", ALL).unwrap(), "abc2");
    }

    #[test]
    fn an_ambiguous_prefix_lists_what_it_may_mean() {
        let error = ask("abc", ALL).unwrap_err();
        assert!(error.contains("abc1 (web), abc2 (abc1)"), "{error}");
    }

    #[test]
    fn what_is_not_there_is_named() {
        assert_eq!(
            ask("nothing", ALL).unwrap_err(),
            "no service \"nothing\" is known: `shoal service ls` lists them"
        );
        assert!(
            ask("wbe", ALL)
                .unwrap_err()
                .ends_with("lists them; did you mean web?")
        );
        assert!(ask("", ALL).unwrap_err().contains("give a name"));
    }
}
