//! Chooses the task for a request.
//!
//! Each route numbers its requests. With a weight of 25, the requests 3, 7, 11 and so on go to the preview set, so any
//! 100 consecutive requests are split exactly. Within a set, the tasks take turns. A request with a sticky cookie
//! stays on its task, or else in its set.

use std::sync::Arc;

use shoal_proto::id::TaskId;

use crate::backend::Backend;
use crate::sticky::Affinity;

/// A task, and the port on which it serves a route.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) backend: Arc<Backend>,
    pub(crate) port: u16,
    pub(crate) is_preview: bool,
}

impl Target {
    pub(crate) fn affinity(&self) -> Affinity {
        Affinity {
            task: self.backend.token,
            is_preview: self.is_preview,
        }
    }
}

/// The ready tasks that serve a route.
#[derive(Default)]
pub(crate) struct TaskSets {
    pub(crate) live: Vec<Target>,
    /// Empty if the weight is zero.
    pub(crate) preview: Vec<Target>,
    pub(crate) preview_weight: u32,
}

impl TaskSets {
    /// Returns the task of a sticky client, if it still serves the route.
    pub(crate) fn find(&self, affinity: Affinity) -> Option<Target> {
        let mut targets = self.live.iter().chain(&self.preview);
        targets
            .find(|target| target.backend.token == affinity.task && !target.backend.is_avoided())
            .cloned()
    }

    /// Chooses a set by the weight, and then a task.
    pub(crate) fn choose(&self, request_number: u64, tried: &[TaskId]) -> Option<Target> {
        let previews_before = |number: u64| number * u64::from(self.preview_weight.min(100)) / 100;
        let previews = previews_before(request_number);
        if previews_before(request_number + 1) > previews {
            self.choose_in(true, previews, tried)
        } else {
            self.choose_in(false, request_number - previews, tried)
        }
    }

    /// Returns the task whose turn it is, or else another of its set, one of the other set, or an avoided one.
    pub(crate) fn choose_in(&self, is_preview: bool, turn: u64, tried: &[TaskId]) -> Option<Target> {
        let (own, other) = match is_preview {
            true => (&self.preview, &self.live),
            false => (&self.live, &self.preview),
        };
        if let Some(due) = at_turn(own, turn).filter(|due| tried.is_empty() && !due.backend.is_avoided()) {
            return Some(due.clone());
        }
        let substitute = |set: &[Target], is_last_resort: bool| {
            let untried = set
                .iter()
                .filter(|target| !tried.contains(&target.backend.task.id));
            let candidates: Vec<_> = untried
                .filter(|target| is_last_resort || !target.backend.is_avoided())
                .collect();
            // Each round has another substitute, which spreads the failed task's share.
            at_turn(&candidates, turn / own.len().max(1) as u64)
                .copied()
                .cloned()
        };
        substitute(own, false)
            .or_else(|| substitute(other, false))
            .or_else(|| substitute(own, true))
            .or_else(|| substitute(other, true))
    }
}

fn at_turn<T>(items: &[T], turn: u64) -> Option<&T> {
    items.get(turn.checked_rem(items.len() as u64)? as usize)
}

#[cfg(test)]
mod tests {
    use shoal_proto::ingress::proxy::RoutedTask;

    use super::*;

    #[test]
    fn an_avoided_task_is_the_last_choice() {
        let backend = |number: u8| {
            Backend::new(RoutedTask {
                id: format!("{number:025}").parse().unwrap(),
                address: [127, 0, 0, number].into(),
                earlier_ports: None,
            })
        };
        let target = |number| Target {
            backend: backend(number),
            port: 80,
            is_preview: number == 3,
        };
        let sets = TaskSets {
            live: (0..3).map(target).collect(),
            preview: vec![target(3)],
            preview_weight: 40,
        };
        let shares = |tried: &[u8]| {
            let tried: Vec<_> = tried.iter().map(|number| backend(*number).task.id).collect();
            let mut shares = [0; 4];
            for chosen in (7..107).filter_map(|number| sets.choose(number, &tried)) {
                shares[usize::from(chosen.backend.task.address.octets()[3])] += 1;
            }
            shares
        };
        assert_eq!(shares(&[]), [20, 20, 20, 40]);
        sets.live[0].backend.avoid();
        assert_eq!(shares(&[]), [0, 30, 30, 40]);
        assert_eq!(shares(&[1, 2]), [0, 0, 0, 100]);
        assert_eq!(shares(&[1, 2, 3]), [100, 0, 0, 0]);
        assert_eq!(shares(&[0, 1, 2, 3]), [0; 4]);
    }
}
