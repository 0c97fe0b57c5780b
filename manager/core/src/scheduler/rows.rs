//! An index for finding the least loaded node that fits a task.
//!
//! Nodes are grouped into buckets by *class* (the attributes that filters check, except node identity) and by
//! the power of two of their free CPU and memory. Each bucket is sorted by task count, and the buckets are
//! sorted by their first node. A search can therefore skip whole buckets that are unsuitable or too full.
//!
//! The index is only an optimisation: the filters would reject every node in a skipped bucket.

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;

use shoal_proto::node::{Node, Role};
use shoal_proto::reason::Obstacle;
use shoal_proto::resources::Resources;

use super::filter::{Binding, Request, availability};
use super::node_view::{Demand, NodeView};

/// A node's active task count (high 32 bits) and node number (low 32 bits), packed for a single comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place(u64);

/// A sorted deque. Most entries are removed near the front and reinserted near the back, where few elements
/// have to shift.
#[derive(Debug, Clone, Default)]
struct Queue<T>(VecDeque<(Place, T)>);

/// The node attributes that filters check, except those that identify a single node. A filter on a new
/// attribute must add it here.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    role: Role,
    labels: BTreeMap<String, String>,
    os: String,
    arch: String,
    engine_labels: BTreeMap<String, String>,
    plugins: Vec<String>,
    level: u32,
}

/// The bit lengths of a CPU and a memory amount. A request with more bits than the free amount cannot fit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Bits {
    cpu: u32,
    memory: u32,
}

/// The id of a bucket and the properties that its nodes share.
#[derive(Debug, Clone, Copy, Default)]
struct Row {
    number: usize,
    /// The id of the node class.
    kind: usize,
    free: Bits,
}

/// The positions within a bucket of the nodes with the most free CPU and the most free memory.
#[derive(Debug, Clone, Copy)]
struct Roomiest {
    cpu: usize,
    memory: usize,
}

/// The location of a node in the index.
#[derive(Debug, Clone, Copy)]
pub(super) struct Seat {
    row: Row,
    place: Place,
}

/// The index of all available nodes. Nodes are identified by numbers in the order of their ids.
#[derive(Debug, Clone, Default)]
pub(super) struct Rows {
    /// The id of every class seen so far. Entries are never removed, so ids are stable.
    kinds: BTreeMap<Kind, usize>,
    /// Bucket ids by class id and free capacity. These are stable too.
    numbers: BTreeMap<(usize, Bits), usize>,
    /// The nodes of each bucket with their free resources, indexed by bucket id.
    rows: Vec<Queue<Resources>>,
    /// Indexed by bucket id. Computed on demand and cleared when the bucket changes.
    roomiest: Vec<OnceLock<Roomiest>>,
    /// The non-empty buckets, sorted by their first node.
    heads: Queue<Row>,
}

impl Place {
    fn of(node: usize, view: &NodeView) -> Self {
        Self(u64::from(view.copies_of_all()) << u32::BITS | node as u64)
    }

    fn node(self) -> usize {
        self.0 as u32 as usize
    }
}

impl<T> Queue<T> {
    fn first(&self) -> Option<Place> {
        self.0.front().map(|(place, _)| *place)
    }

    fn insert(&mut self, place: Place, value: T) {
        if self.0.back().is_none_or(|(last, _)| *last < place) {
            return self.0.push_back((place, value));
        }
        let at = self.0.partition_point(|(other, _)| *other < place);
        self.0.insert(at, (place, value));
    }

    fn remove(&mut self, place: Place) {
        if self.first() == Some(place) {
            self.0.pop_front();
        } else if let Ok(at) = self.0.binary_search_by_key(&place, |(other, _)| *other) {
            self.0.remove(at);
        }
    }
}

impl Kind {
    /// Returns the class of a node, or `None` if the node is unavailable.
    fn of(node: &Node) -> Option<Self> {
        let known = node.status.description.as_ref();
        let known = known.filter(|_| availability(node).is_none())?;
        Some(Self {
            role: node.plan.role,
            labels: node.plan.labels.clone(),
            os: known.os.clone(),
            arch: known.arch.clone(),
            engine_labels: known.engine_labels.clone(),
            plugins: known.plugins.clone(),
            level: known.level,
        })
    }
}

impl Bits {
    fn of(amounts: Resources) -> Self {
        let bits = |amount: u64| u64::BITS - amount.leading_zeros();
        Self {
            cpu: bits(amounts.nano_cpus),
            memory: bits(amounts.memory_bytes),
        }
    }
}

impl Rows {
    /// Adds a node to the index. Returns `None` if the node is unavailable.
    pub(super) fn insert(&mut self, node: usize, view: &NodeView) -> Option<Seat> {
        let next = self.kinds.len();
        let kind = *self.kinds.entry(Kind::of(&view.node)?).or_insert(next);
        let free = view.free(None);
        let (row, place) = (self.row(kind, Bits::of(free)), Place::of(node, view));
        self.edit(row, |places| places.insert(place, free));
        Some(Seat { row, place })
    }

    /// Returns the number of classes seen so far, including unused ones.
    pub(super) fn kinds(&self) -> usize {
        self.kinds.len()
    }

    /// Removes a node from the index.
    pub(super) fn remove(&mut self, seat: Seat) {
        self.edit(seat.row, |places| places.remove(seat.place));
    }

    /// Renumbers all nodes. `new` must preserve their order, and `seats` must yield the position of every
    /// indexed node.
    pub(super) fn renumber<'s>(
        &mut self,
        seats: impl Iterator<Item = &'s mut Seat>,
        new: impl Fn(usize) -> usize,
    ) {
        let rows = self.rows.iter_mut().flat_map(|row| &mut row.0);
        let heads = self.heads.0.iter_mut().map(|(place, _)| place);
        let seats = seats.map(|seat| &mut seat.place);
        let places = rows.map(|(place, _)| place).chain(heads).chain(seats);
        places.for_each(|place| place.0 = place.0 - place.node() as u64 + new(place.node()) as u64);
    }

    /// Repositions a node after its task count or free resources have changed.
    pub(super) fn count(&mut self, seat: &mut Seat, view: &NodeView) {
        let (before, free) = (*seat, view.free(None));
        seat.place = Place::of(before.place.node(), view);
        if before.row.free == Bits::of(free) {
            return self.edit(seat.row, |places| {
                places.remove(before.place);
                places.insert(seat.place, free);
            });
        }
        self.remove(before);
        seat.row = self.row(before.row.kind, Bits::of(free));
        self.edit(seat.row, |places| places.insert(seat.place, free));
    }

    fn row(&mut self, kind: usize, free: Bits) -> Row {
        let number = *self.numbers.entry((kind, free)).or_insert_with(|| {
            self.rows.push(Queue::default());
            self.roomiest.push(OnceLock::new());
            self.rows.len() - 1
        });
        Row { number, kind, free }
    }

    fn edit(&mut self, row: Row, edit: impl FnOnce(&mut Queue<Resources>)) {
        self.roomiest[row.number].take();
        let places = &mut self.rows[row.number];
        let was = places.first();
        edit(places);
        let is = places.first();
        if was == is {
            return;
        }
        if let Some(head) = was {
            self.heads.remove(head);
        }
        match is {
            Some(head) => self.heads.insert(head, row),
            // Free the memory of an empty bucket, which may have held every node at some point.
            None => places.0.shrink_to_fit(),
        }
    }

    /// Returns the obstacles that whole buckets share, each with its node count, and the nodes of all other
    /// buckets. The request must have no constraint on node identity.
    pub(super) fn summarise<'v>(
        &self,
        request: &Request<'_>,
        view: impl Fn(usize) -> &'v NodeView,
    ) -> (Vec<(Obstacle, u32)>, Vec<usize>) {
        let (mut shared, mut others) = (Vec::new(), Vec::new());
        for (head, row) in &self.heads.0 {
            let places = &self.rows[row.number].0;
            let obstacle = request.suitability(&view(head.node()).node);
            match obstacle.or_else(|| self.shortage(*row, request, &view)) {
                Some(obstacle) => shared.push((obstacle, places.len() as u32)),
                None => others.extend(places.iter().map(|(place, _)| place.node())),
            }
        }
        (shared, others)
    }

    /// Returns the smallest shortage in a bucket, if all its nodes lack CPU, or all have enough CPU and lack
    /// memory.
    fn shortage<'v>(
        &self,
        row: Row,
        request: &Request<'_>,
        view: impl Fn(usize) -> &'v NodeView,
    ) -> Option<Obstacle> {
        let places = &self.rows[row.number].0;
        let view = |at: usize| view(places[at].0.node());
        let roomiest = self.roomiest[row.number].get_or_init(|| {
            // Compare shortfalls, because free amounts saturate at zero and cannot order overcommitted nodes.
            let resources = Resources {
                nano_cpus: u64::MAX / 2,
                memory_bytes: u64::MAX / 2,
                pids: 0,
            };
            let huge = Demand {
                resources,
                ..Demand::default()
            };
            let least = |amount: fn(Resources) -> u64| {
                (0..places.len())
                    .min_by_key(|at| amount(view(*at).shortfall(&huge, None)))
                    .unwrap_or_default()
            };
            Roomiest {
                cpu: least(|missing| missing.nano_cpus),
                memory: least(|missing| missing.memory_bytes),
            }
        });
        let obstacle = |at: usize| request.obstacle(view(at), &Binding::Free, None);
        let asked = Bits::of(request.demand.resources).cpu;
        if asked == 0 || asked < row.free.cpu {
            obstacle(roomiest.memory).filter(|obstacle| matches!(obstacle, Obstacle::Memory { .. }))
        } else {
            obstacle(roomiest.cpu).filter(|obstacle| matches!(obstacle, Obstacle::Cpu { .. }))
        }
    }

    /// Returns the least loaded node that has `asked` free and that `takes` accepts. `suits` receives a class
    /// id and one node of that class, and returns whether the class is suitable.
    pub(super) fn first(
        &self,
        asked: Resources,
        mut suits: impl FnMut(usize, usize) -> bool,
        mut takes: impl FnMut(usize) -> bool,
    ) -> Option<usize> {
        let bits = Bits::of(asked);
        let mut found: Option<Place> = None;
        for (head, row) in &self.heads.0 {
            if found.is_some_and(|found| found < *head) {
                break;
            }
            let is_full = row.free.cpu < bits.cpu || row.free.memory < bits.memory;
            if is_full || !suits(row.kind, head.node()) {
                continue;
            }
            let limit = found;
            let places = self.rows[row.number].0.iter();
            let better = places.take_while(|(place, _)| limit.is_none_or(|limit| *place < limit));
            let roomy = better.filter(|(_, free)| {
                asked.nano_cpus <= free.nano_cpus && asked.memory_bytes <= free.memory_bytes
            });
            let mut nodes = roomy.map(|(place, _)| *place);
            found = nodes.find(|place| takes(place.node())).or(found);
        }
        found.map(Place::node)
    }
}

#[cfg(test)]
#[path = "rows_test.rs"]
mod tests;
