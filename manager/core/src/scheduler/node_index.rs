//! An index for finding the least loaded node that fits a task.
//!
//! Nodes are grouped into buckets by *class* (the attributes that filters check, except node identity) and by
//! the power of two of their free CPU and memory. Each bucket is sorted by task count, and the buckets are
//! sorted by their first node. A search can therefore skip whole buckets that are unsuitable or too full.
//!
//! The index is only an optimisation: the filters would reject every node in a skipped bucket.

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;

use shoal_proto::object::node::{Node, NodeRole};
use shoal_proto::object::reason::Obstacle;
use shoal_proto::spec::resources::Resources;

use super::filter::{PlacementRequest, VolumeBinding, availability_obstacle};
use super::node_view::{NodeView, TaskDemand};

/// A node's active task count (high 32 bits) and node number (low 32 bits), packed for a single comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey(u64);

/// A sorted deque. Most entries are removed near the front and reinserted near the back, where few elements
/// have to shift.
#[derive(Debug, Clone, Default)]
struct SortedDeque<T>(VecDeque<(SortKey, T)>);

/// The node attributes that filters check, except those that identify a single node. A filter on a new
/// attribute must add it here.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct NodeClass {
    role: NodeRole,
    labels: BTreeMap<String, String>,
    os: String,
    arch: String,
    engine_labels: BTreeMap<String, String>,
    plugins: Vec<String>,
    level: u32,
}

/// The bit lengths of a CPU and a memory amount. A request with more bits than the free amount cannot fit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct CapacityBits {
    cpu: u32,
    memory: u32,
}

/// The id of a bucket and the properties that its nodes share.
#[derive(Debug, Clone, Copy, Default)]
struct Bucket {
    number: usize,
    /// The id of the node class.
    class: usize,
    free: CapacityBits,
}

/// The positions within a bucket of the nodes with the most free CPU and the most free memory.
#[derive(Debug, Clone, Copy)]
struct MostFree {
    cpu: usize,
    memory: usize,
}

/// The location of a node in the index.
#[derive(Debug, Clone, Copy)]
pub(super) struct BucketPos {
    bucket: Bucket,
    key: SortKey,
}

/// The index of all available nodes. Nodes are identified by numbers in the order of their ids.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeIndex {
    /// The id of every class seen so far. Entries are never removed, so ids are stable.
    classes: BTreeMap<NodeClass, usize>,
    /// Bucket ids by class id and free capacity. These are stable too.
    bucket_ids: BTreeMap<(usize, CapacityBits), usize>,
    /// The nodes of each bucket with their free resources, indexed by bucket id.
    buckets: Vec<SortedDeque<Resources>>,
    /// Indexed by bucket id. Computed on demand and cleared when the bucket changes.
    most_free: Vec<OnceLock<MostFree>>,
    /// The non-empty buckets, sorted by their first node.
    heads: SortedDeque<Bucket>,
}

impl SortKey {
    fn new(node: usize, view: &NodeView) -> Self {
        Self(u64::from(view.total_replicas()) << u32::BITS | node as u64)
    }

    fn node(self) -> usize {
        self.0 as u32 as usize
    }
}

impl<T> SortedDeque<T> {
    fn first(&self) -> Option<SortKey> {
        self.0.front().map(|(key, _)| *key)
    }

    fn insert(&mut self, key: SortKey, value: T) {
        if self.0.back().is_none_or(|(last, _)| *last < key) {
            return self.0.push_back((key, value));
        }
        let index = self.0.partition_point(|(other, _)| *other < key);
        self.0.insert(index, (key, value));
    }

    fn remove(&mut self, key: SortKey) {
        if self.first() == Some(key) {
            self.0.pop_front();
        } else if let Ok(index) = self.0.binary_search_by_key(&key, |(other, _)| *other) {
            self.0.remove(index);
        }
    }
}

impl NodeClass {
    /// Returns the class of a node, or `None` if the node is unavailable.
    fn for_node(node: &Node) -> Option<Self> {
        let description = node.status.description.as_ref();
        let description = description.filter(|_| availability_obstacle(node).is_none())?;
        Some(Self {
            role: node.plan.role,
            labels: node.plan.labels.clone(),
            os: description.os.clone(),
            arch: description.arch.clone(),
            engine_labels: description.engine_labels.clone(),
            plugins: description.plugins.clone(),
            level: description.level,
        })
    }
}

impl CapacityBits {
    fn new(amounts: Resources) -> Self {
        let bits = |amount: u64| u64::BITS - amount.leading_zeros();
        Self {
            cpu: bits(amounts.nano_cpus),
            memory: bits(amounts.memory_bytes),
        }
    }
}

impl NodeIndex {
    /// Adds a node to the index. Returns `None` if the node is unavailable.
    pub(super) fn insert(&mut self, node: usize, view: &NodeView) -> Option<BucketPos> {
        let next_class_id = self.classes.len();
        let class = *self
            .classes
            .entry(NodeClass::for_node(&view.node)?)
            .or_insert(next_class_id);
        let free = view.free(None);
        let bucket = self.bucket(class, CapacityBits::new(free));
        let key = SortKey::new(node, view);
        self.edit(bucket, |entries| entries.insert(key, free));
        Some(BucketPos { bucket, key })
    }

    /// Returns the number of classes seen so far, including unused ones.
    pub(super) fn classes(&self) -> usize {
        self.classes.len()
    }

    pub(super) fn remove(&mut self, position: BucketPos) {
        self.edit(position.bucket, |entries| entries.remove(position.key));
    }

    /// Renumbers all nodes. `new` must preserve their order, and `positions` must yield the position of every
    /// indexed node.
    pub(super) fn renumber<'s>(
        &mut self,
        positions: impl Iterator<Item = &'s mut BucketPos>,
        new: impl Fn(usize) -> usize,
    ) {
        let buckets = self.buckets.iter_mut().flat_map(|bucket| &mut bucket.0);
        let heads = self.heads.0.iter_mut().map(|(key, _)| key);
        let positions = positions.map(|position| &mut position.key);
        let entries = buckets.map(|(key, _)| key).chain(heads).chain(positions);
        // Replace the node number in the low bits, and keep the task count.
        entries.for_each(|key| key.0 = key.0 - key.node() as u64 + new(key.node()) as u64);
    }

    /// Repositions a node after its task count or free resources have changed.
    pub(super) fn reposition(&mut self, position: &mut BucketPos, view: &NodeView) {
        let before = *position;
        let free = view.free(None);
        position.key = SortKey::new(before.key.node(), view);
        if before.bucket.free == CapacityBits::new(free) {
            return self.edit(position.bucket, |entries| {
                entries.remove(before.key);
                entries.insert(position.key, free);
            });
        }
        self.remove(before);
        position.bucket = self.bucket(before.bucket.class, CapacityBits::new(free));
        self.edit(position.bucket, |entries| entries.insert(position.key, free));
    }

    /// Returns the bucket for a class and free capacity, and creates it if necessary.
    fn bucket(&mut self, class: usize, free: CapacityBits) -> Bucket {
        let number = *self.bucket_ids.entry((class, free)).or_insert_with(|| {
            self.buckets.push(SortedDeque::default());
            self.most_free.push(OnceLock::new());
            self.buckets.len() - 1
        });
        Bucket { number, class, free }
    }

    /// Applies `edit` to the nodes of a bucket, and keeps `heads` and `most_free` consistent.
    fn edit(&mut self, bucket: Bucket, edit: impl FnOnce(&mut SortedDeque<Resources>)) {
        self.most_free[bucket.number].take();
        let entries = &mut self.buckets[bucket.number];
        let old_head = entries.first();
        edit(entries);
        let new_head = entries.first();
        if old_head == new_head {
            return;
        }
        if let Some(head) = old_head {
            self.heads.remove(head);
        }
        match new_head {
            Some(head) => self.heads.insert(head, bucket),
            // Free the memory of an empty bucket, which may have held every node at some point.
            None => entries.0.shrink_to_fit(),
        }
    }

    /// Returns the obstacles that whole buckets share, each with its node count, and the nodes of all other
    /// buckets. The request must have no constraint on node identity.
    pub(super) fn summarise<'v>(
        &self,
        request: &PlacementRequest<'_>,
        view: impl Fn(usize) -> &'v NodeView,
    ) -> (Vec<(Obstacle, u32)>, Vec<usize>) {
        let (mut shared, mut others) = (Vec::new(), Vec::new());
        for (head, bucket) in &self.heads.0 {
            let entries = &self.buckets[bucket.number].0;
            let obstacle = request.suitability_obstacle(&view(head.node()).node);
            match obstacle.or_else(|| self.shortage(*bucket, request, &view)) {
                Some(obstacle) => shared.push((obstacle, entries.len() as u32)),
                None => others.extend(entries.iter().map(|(key, _)| key.node())),
            }
        }
        (shared, others)
    }

    /// Returns the smallest shortage in a bucket, if all its nodes lack CPU, or all have enough CPU and lack
    /// memory.
    fn shortage<'v>(
        &self,
        bucket: Bucket,
        request: &PlacementRequest<'_>,
        view: impl Fn(usize) -> &'v NodeView,
    ) -> Option<Obstacle> {
        let entries = &self.buckets[bucket.number].0;
        let view = |index: usize| view(entries[index].0.node());
        let most_free = self.most_free[bucket.number].get_or_init(|| {
            // Compare shortfalls, because free amounts saturate at zero and cannot order overcommitted nodes.
            let resources = Resources {
                nano_cpus: u64::MAX / 2,
                memory_bytes: u64::MAX / 2,
                pids: 0,
            };
            let huge = TaskDemand {
                resources,
                ..TaskDemand::default()
            };
            let least = |amount: fn(Resources) -> u64| {
                (0..entries.len())
                    .min_by_key(|index| amount(view(*index).shortfall(&huge, None)))
                    .unwrap_or_default()
            };
            MostFree {
                cpu: least(|missing| missing.nano_cpus),
                memory: least(|missing| missing.memory_bytes),
            }
        });
        let obstacle = |index: usize| request.obstacle(view(index), &VolumeBinding::Free, None);
        let requested = CapacityBits::new(request.demand.resources).cpu;
        // With fewer bits than the bucket's free CPU, the request has enough CPU on every node.
        if requested == 0 || requested < bucket.free.cpu {
            obstacle(most_free.memory).filter(|obstacle| matches!(obstacle, Obstacle::Memory { .. }))
        } else {
            obstacle(most_free.cpu).filter(|obstacle| matches!(obstacle, Obstacle::Cpu { .. }))
        }
    }

    /// Returns the least loaded node that has `requested` free and that `accepts` accepts. `class_suits`
    /// receives a class id and one node of that class, and returns whether the class is suitable.
    pub(super) fn least_loaded(
        &self,
        requested: Resources,
        mut class_suits: impl FnMut(usize, usize) -> bool,
        mut accepts: impl FnMut(usize) -> bool,
    ) -> Option<usize> {
        let bits = CapacityBits::new(requested);
        let mut found: Option<SortKey> = None;
        for (head, bucket) in &self.heads.0 {
            // Buckets are sorted by their first node, so no later bucket has a better node.
            if found.is_some_and(|found| found < *head) {
                break;
            }
            let is_full = bucket.free.cpu < bits.cpu || bucket.free.memory < bits.memory;
            if is_full || !class_suits(bucket.class, head.node()) {
                continue;
            }
            let best_so_far = found;
            let entries = self.buckets[bucket.number].0.iter();
            let better = entries.take_while(|(key, _)| best_so_far.is_none_or(|best| *key < best));
            let fitting = better.filter(|(_, free)| {
                requested.nano_cpus <= free.nano_cpus && requested.memory_bytes <= free.memory_bytes
            });
            let mut nodes = fitting.map(|(key, _)| *key);
            found = nodes.find(|key| accepts(key.node())).or(found);
        }
        found.map(SortKey::node)
    }
}

#[cfg(test)]
mod tests;
