//! Keeps a version on the image that it has run, if its template has only a tag that can move.
//!
//! Tasks report their image IDs. When a revision is replaced, [`record`] stores those in the service, because the task
//! history is short. A rollback inherits them, and [`pin_placed`] passes them to each new task:
//!
//! ```text
//!                    app:1 names   new tasks run
//! r1                 A             A
//! docker build       B             A, once r1 is good
//! r2, which fails    B             B
//! r3, a copy of r1   B             A
//! ```
//!
//! A node that has never run the version may have its own build of it. It therefore falls back to the tag, unless the
//! update that was rolled back has shown that the tag has moved.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, RevisionId};
use shoal_proto::level;
use shoal_proto::object::image::{ImagePin, RevisionImages};
use shoal_proto::object::service::{Revision, Service};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::spec::container::PullPolicy;

use crate::draft::Draft;
use crate::ports::is_same_version;
use crate::state::State;
use crate::state::predicates::{has_started, is_unfinished};

/// Maximum number of image IDs for one revision.
const IDS_MAX: usize = 200;

/// The images that one version has run.
#[derive(Debug, Default)]
struct VersionImages {
    /// All of them, in order of preference.
    ids: Vec<String>,
    by_node: BTreeMap<NodeId, String>,
    has_tag_moved: bool,
}

impl VersionImages {
    fn new(state: &State, service: &Service, revision: &Revision) -> Self {
        // A deploy that retries a crash loop may come with a repaired image.
        let is_current = |created_at| service.retried_at.is_none_or(|at| at <= created_at);
        let mut images = Self::default();
        if is_current(revision.meta.created_at) {
            images.ids = recorded(service, revision.id).to_vec();
        }
        // A change of placement keeps the tasks of the revision before it.
        let earlier = state.revisions_of(service.id).rev();
        let earlier = earlier.skip_while(|other| other.id != revision.id);
        let same = earlier.take_while(|other| is_same_version(&other.template, &revision.template));
        let same: BTreeSet<RevisionId> = same.map(|other| other.id).collect();
        let tasks = state.tasks_of_service(service.id).map(AsRef::as_ref);
        let mut tasks: Vec<&Task> = tasks.filter(|task| has_started(task)).collect();
        // Running tasks come first, the oldest of them in front, and then those that ended last.
        tasks.sort_by_key(|task| ((!is_unfinished(task)).then_some(Reverse(task.id)), task.id));
        let restored = images.ids.clone();
        for task in tasks {
            let Some((node, id)) = task.plan.node.zip(task.status.image_id.as_ref()) else {
                continue;
            };
            let is_own = same.contains(&task.plan.revision)
                && (is_unfinished(task) || is_current(task.meta.created_at));
            if (is_own || restored.contains(id)) && !images.by_node.contains_key(&node) {
                images.by_node.insert(node, id.clone());
                if !images.ids.contains(id) && images.ids.len() < IDS_MAX {
                    images.ids.push(id.clone());
                }
            }
        }
        let undone = undone_images(state, service, revision);
        images.has_tag_moved = !restored.is_empty() && undone.iter().any(|id| !restored.contains(id));
        images
    }

    fn pin(&self, node: NodeId) -> Option<ImagePin> {
        let own = self.by_node.get(&node);
        let pin = ImagePin {
            ids: own.map_or_else(|| self.ids.clone(), |id| vec![id.clone()]),
            is_required: own.is_some() || self.has_tag_moved,
        };
        (!pin.ids.is_empty()).then_some(pin)
    }
}

fn recorded(service: &Service, revision: RevisionId) -> &[String] {
    let mut all = service.earlier_images.iter();
    let images = all.find(|images| images.revision == revision);
    images.map_or(&[], |images| &images.ids)
}

/// Returns the images that the update which `revision` rolls back ran under the same tag.
fn undone_images<'s>(state: &State, service: &'s Service, revision: &Revision) -> &'s [String] {
    let rollback = (service.rollout.as_ref())
        .filter(|rollout| rollout.direction == RolloutDirection::Rollback && service.revision == revision.id);
    let undone = rollback.and_then(|rollback| state.revision(rollback.from));
    let undone = undone.filter(|undone| undone.template.container.image == revision.template.container.image);
    undone.map_or(&[], |undone| recorded(service, undone.id))
}

/// Returns the images that new tasks of a revision keep. A version follows its tag until it is good, and for good if
/// it is a job or pulls for every task, unless it has been replaced or restored.
fn pinned_images(state: &State, revision: RevisionId) -> Option<VersionImages> {
    let revision = state.revision(revision)?;
    let (service, container) = (state.service(revision.service)?, &revision.template.container);
    let follows_tag = service.good_revision != Some(revision.id)
        || service.settings.mode.is_job()
        || container.pull == PullPolicy::Always
        || service.docker_write.is_some();
    let is_pinned =
        !container.has_fixed_image() && (!follows_tag || !recorded(service, revision.id).is_empty());
    is_pinned.then(|| VersionImages::new(state, service, revision))
}

/// Sets the image of the tasks that this step has assigned to a node.
pub(crate) fn pin_placed(draft: &mut Draft<'_>) {
    let state = draft.state;
    let mut by_revision = BTreeMap::new();
    for (id, node) in draft.placed.clone() {
        let Some(task) = draft.task_mut(id) else {
            continue;
        };
        let revision = task.plan.revision;
        let images = by_revision
            .entry(revision)
            .or_insert_with(|| pinned_images(state, revision));
        task.plan.image_pin = images.as_ref().and_then(|images| images.pin(node)).map(Box::new);
    }
}

/// Stores the images of the revision that `after` replaces. If its new revision is a copy of `restored`, that gets the
/// images of the original.
pub(crate) fn record(state: &State, before: &Service, after: &mut Service, restored: Option<RevisionId>) {
    if state.level() < level::FIFTH {
        return;
    }
    let ids_of = |id| {
        let revision = state
            .revision(id)
            .filter(|revision| revision.service == before.id);
        revision.map_or_else(Vec::new, |revision| {
            VersionImages::new(state, before, revision).ids
        })
    };
    let inherited = restored.map(|id| match recorded(before, id) {
        [] => ids_of(id),
        ids => ids.to_vec(),
    });
    let added = [
        (before.revision, ids_of(before.revision)),
        (after.revision, inherited.unwrap_or_default()),
    ];
    let all = &mut after.earlier_images;
    all.retain(|images| state.revision(images.revision).is_some());
    for (revision, ids) in added.into_iter().filter(|(_, ids)| !ids.is_empty()) {
        all.retain(|images| images.revision != revision);
        all.push(RevisionImages { revision, ids });
    }
}
