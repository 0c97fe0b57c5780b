//! Data model of an nftables table: the desired and observed state, and the changes between them.
//!
//! `nft` lists rules in a different form than it was given, so rule text cannot be compared. Each rule
//! therefore carries a fingerprint of its text as its comment, and chains are compared by these fingerprints.
//! Sets and maps are compared element by element.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::addressing::IpFamily;
use super::naming::fnv;

/// The desired state of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ruleset {
    /// IP family of the table.
    pub family: IpFamily,
    /// Chains by name.
    pub chains: BTreeMap<String, NftChain>,
    /// Sets and maps by name.
    pub sets: BTreeMap<String, NftSet>,
    /// Load-balancing pools by name. Each becomes a map from consecutive indexes to addresses; the indexes
    /// are assigned when the changes are computed.
    pub pools: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Names of the `ct timeout` objects.
    pub ct_timeouts: BTreeSet<String>,
}

/// The observed state of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedRuleset {
    /// Chains by name.
    pub chains: BTreeMap<String, ObservedChain>,
    /// Declared type and elements of each set and map, including pools, by name.
    pub sets: BTreeMap<String, (String, Elements)>,
    /// Names of the `ct timeout` objects. Their policies are not compared.
    pub ct_timeouts: BTreeSet<String>,
}

/// The keys of a set, or the keys and values of a map.
pub type Elements = BTreeMap<String, Option<String>>;

/// The desired state of a chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NftChain {
    /// The hook of a base chain, or `None` for a regular chain.
    pub base: Option<ChainHook>,
    /// The rules, in order.
    pub rules: Vec<NftRule>,
}

/// The observed state of a chain. Rules are represented by their fingerprints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedChain {
    /// The hook, in the format of `ChainHook::text`.
    pub base: Option<String>,
    /// One fingerprint per rule. It is empty if the rule has no comment.
    pub fingerprints: Vec<String>,
}

/// Type, hook and priority of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChainHook {
    /// `filter` or `nat`.
    pub kind: &'static str,
    /// The netfilter hook, such as `prerouting`.
    pub hook: &'static str,
    /// Priority among the chains on that hook. Lower values run first.
    pub priority: i32,
}

/// A rule in `nft` syntax.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftRule(pub String);

/// The key and value types of a set or map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SetType {
    /// The key type in `nft` syntax, with `ADDRESS` in place of the family's address type.
    key: &'static str,
    /// The value type of a map, or `None` for a set.
    pub value: Option<&'static str>,
    /// Whether keys may be prefixes.
    ranges: bool,
    /// Whether rules add the elements, which expire. The observed state omits them.
    is_cache: bool,
}

/// A set or map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NftSet {
    /// Key and value types.
    pub kind: SetType,
    /// Keys, with their values in a map.
    pub elements: Elements,
}

pub const POOL: SetType = SetType::map("integer", ADDRESS);

/// Placeholder in a set type for the address type of the table's family.
const ADDRESS: &str = "address";

/// A single change to a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NftChange {
    AddTable,
    /// Deletes the table and its contents.
    RemoveTable,
    /// Creates a `ct timeout` object for closed TCP connections, which rules can refer to.
    AddCtTimeout(String),
    /// Creates a set or map.
    AddSet(String, SetType),
    /// Deletes a set or map, which must be unused.
    RemoveSet(String),
    /// Creates an empty chain.
    AddChain(String, Option<ChainHook>),
    /// Replaces all rules of a chain.
    ReplaceRules(String, Vec<NftRule>),
    /// Deletes a chain, which must be unused.
    RemoveChain(String),
    /// Adds an element, given the set, key and value.
    AddElement(String, String, Option<String>),
    /// Deletes an element, given the set and key.
    RemoveElement(String, String),
}

impl Ruleset {
    /// Adds a set with these keys.
    pub fn add_set(&mut self, name: &str, kind: SetType, keys: impl IntoIterator<Item = impl ToString>) {
        let elements = keys.into_iter().map(|key| (key.to_string(), None)).collect();
        self.sets.insert(name.to_owned(), NftSet { kind, elements });
    }

    /// Adds an element to a set or map.
    ///
    /// # Panics
    /// Panics if the set has not been added.
    pub fn add_element(&mut self, set: &str, key: String, value: Option<String>) {
        let set = self
            .sets
            .get_mut(set)
            .expect("sets are added before their elements");
        set.elements.insert(key, value);
    }
}

impl NftChain {
    /// Creates a base chain, or for `None` a regular chain that other chains jump to.
    pub fn new(base: Option<ChainHook>, rules: Vec<String>) -> Self {
        let rules = rules.into_iter().map(NftRule).collect();
        Self { base, rules }
    }

    /// Returns the observed state that this chain has once it is applied.
    pub fn to_observed(&self) -> ObservedChain {
        ObservedChain {
            base: self.base.map(|base| base.text()),
            fingerprints: self.rules.iter().map(NftRule::fingerprint).collect(),
        }
    }
}

impl ChainHook {
    /// Returns a canonical text for comparison with the output of `nft`.
    pub fn text(&self) -> String {
        format!("{} {} {}", self.kind, self.hook, self.priority)
    }
}

impl NftRule {
    /// Returns a hash of the rule's text. It is stored as the rule's comment, because `nft` lists rules in a
    /// different form than it was given.
    pub fn fingerprint(&self) -> String {
        format!("{:016x}", fnv(&self.0))
    }
}

impl SetType {
    /// Returns the type of a plain set.
    pub const fn set(key: &'static str) -> Self {
        Self {
            key,
            value: None,
            ranges: false,
            is_cache: false,
        }
    }

    /// Returns the type of an interval set, in which keys may be prefixes.
    pub const fn ranges(key: &'static str) -> Self {
        Self {
            ranges: true,
            ..Self::set(key)
        }
    }

    /// Returns the type of a set that rules fill. Its elements last as long as conntrack keeps an idle TCP connection.
    pub const fn cache(key: &'static str) -> Self {
        Self {
            is_cache: true,
            ..Self::set(key)
        }
    }

    pub const fn map(key: &'static str, value: &'static str) -> Self {
        Self {
            value: Some(value),
            ..Self::set(key)
        }
    }

    /// Returns a canonical text for comparison with the output of `nft`.
    pub fn text(&self, family: IpFamily) -> String {
        let text = format_set_type(self.key, self.value, self.ranges);
        text.replace(ADDRESS, family.address_type())
    }

    /// Returns the body of the `add set` or `add map` command.
    pub fn declaration(&self, family: IpFamily) -> String {
        let mut text = match self.value {
            // A plain `integer` key has no size, so use the type of `numgen`.
            Some(value) if self.key == POOL.key && Some(value) == POOL.value => {
                return format!("{{ typeof numgen inc mod 2 : {} daddr; }}", family.nft_keyword());
            }
            Some(value) => format!("{{ type {} : {value};", self.key),
            None => format!("{{ type {};", self.key),
        };
        text = text.replace(ADDRESS, family.address_type());
        if self.ranges {
            text.push_str(" flags interval;");
        }
        if self.is_cache {
            text.push_str(" flags dynamic,timeout; timeout 5d; size 65535;");
        }
        text + " }"
    }
}

/// Formats a set type in the canonical form of `SetType::text`.
pub(crate) fn format_set_type(key: &str, value: Option<&str>, ranges: bool) -> String {
    let value = value.map(|value| format!(" : {value}")).unwrap_or_default();
    let ranges = if ranges { " ranges" } else { "" };
    format!("{key}{value}{ranges}")
}
