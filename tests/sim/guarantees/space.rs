//! Generates cases. Layouts and short sequences of events are enumerated. The remaining settings and the exact
//! pauses are drawn at random for each case.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::case::{Case, Storage};

/// The dimensions of a layout. An empty word is the default.
const LAYOUT: [&[&str]; 5] = [
    &["nodes=1", "", "nodes=3"],
    &["replicas=1", "", "replicas=3", "global"],
    &["", "plain", "start-first", "canary", "blue-green"],
    &["", "volume", "bind"],
    &["", "full", "one-per-node"],
];

/// The other settings, each with the percentage of cases that have it.
const SETTINGS: [(&str, u32); 16] = [
    ("on-failure=continue", 10),
    ("on-failure=rollback", 40),
    ("parallelism=2", 15),
    ("delay=30", 30),
    ("tolerate=40", 10),
    ("attempts=3", 25),
    ("min-available=2", 15),
    ("packed", 25),
    ("unexposed", 20),
    ("stackless", 25),
    ("outranks", 25),
    ("outranked", 25),
    ("apart", 50),
    ("respread", 25),
    ("unchecked", 30),
    ("migration", 15),
];

const EVENTS: &str = "deploy:good deploy:slow deploy:new-port deploy:broken deploy:crashes-early deploy:crashes-late \
    deploy:turns-unhealthy deploy:new-port-crashes deploy:fails-on-one-host deploy:wrong-tag deploy:wrong-constraint \
    deploy:failed-migration retry reroute rollback abort continue scale:up scale:down rebalance drain:1 drain:2 crash:1 crash:2 lose:1 lose:2 \
    cut:1 unmount:1 registry-down election no-quorum heal";

/// The pauses between events: while Shoal reacts to the first one, or afterwards.
const PAUSES: [&str; 8] = [
    "", "", "wait:2", "wait:5", "wait:12", "wait:25", "wait:45", "wait:45",
];

/// A prime above the size of any enumeration. Its multiples visit every case once, and neighbours are unrelated.
const STRIDE: u128 = 2_654_435_761;

/// Returns every valid layout, as a case without steps.
pub(super) fn layouts() -> Vec<Case> {
    let mut texts = vec![String::new()];
    for words in LAYOUT {
        let extended = texts
            .iter()
            .flat_map(|text| words.iter().map(move |word| format!("{text} {word}")));
        texts = extended.collect();
    }
    texts.iter().filter_map(|text| Case::parse(text).ok()).collect()
}

/// Returns the events that can have an effect in a layout.
fn events_of(layout: &Case) -> Vec<&'static str> {
    let applies = |event: &&str| match *event {
        "drain:2" | "lose:2" => layout.nodes > 1,
        "crash:2" => layout.replicas > 1,
        "scale:up" | "scale:down" => !layout.is_global,
        "rebalance" => !layout.is_global && layout.nodes > 1,
        "unmount:1" => layout.storage == Some(Storage::Bind),
        _ => true,
    };
    EVENTS.split_whitespace().filter(applies).collect()
}

/// Returns whether an event has an effect without an earlier one.
fn can_be_first(event: &str) -> bool {
    !matches!(event, "retry" | "rollback" | "abort" | "continue" | "heal")
}

/// Every sequence of a number of events, in every layout.
pub(super) struct Enumeration {
    /// Each layout, with the choices for each position and the number of their combinations.
    layouts: Vec<(Case, Vec<Vec<&'static str>>, usize)>,
}

impl Enumeration {
    pub(super) fn new(events: usize) -> Self {
        let with_choices = |layout| {
            let mut choices = vec![events_of(&layout); events];
            choices[0].retain(|event| can_be_first(event));
            let count = choices.iter().map(Vec::len).product();
            (layout, choices, count)
        };
        Self {
            layouts: layouts().into_iter().map(with_choices).collect(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.layouts.iter().map(|(.., count)| count).sum()
    }

    /// Returns a case. Any `len()` consecutive numbers cover the enumeration.
    pub(super) fn case(&self, number: usize) -> Case {
        let mut index = (number as u128 * STRIDE % self.len() as u128) as usize;
        for (layout, choices, count) in &self.layouts {
            if index < *count {
                let mut events = Vec::new();
                for choice in choices {
                    events.push(choice[index % choice.len()]);
                    index /= choice.len();
                }
                return complete(layout, &events, &mut StdRng::seed_from_u64(number as u64));
            }
            index -= count;
        }
        unreachable!("the index is below the sum of the counts")
    }
}

/// Returns a case of four to seven events. Operators retry a third of their deploys.
pub(super) fn random(layouts: &[Case], number: usize) -> Case {
    let mut rng = StdRng::seed_from_u64(number as u64);
    let layout = &layouts[rng.random_range(0..layouts.len())];
    let choices = events_of(layout);
    let mut events: Vec<&str> = Vec::new();
    for _ in 0..rng.random_range(4..=7) {
        let has_deployed = events
            .last()
            .is_some_and(|last| last.starts_with("deploy") || *last == "retry");
        events.push(match has_deployed && rng.random_ratio(1, 3) {
            true => "retry",
            false => choices[rng.random_range(0..choices.len())],
        });
    }
    complete(layout, &events, &mut rng)
}

/// Adds random settings and pauses.
fn complete(layout: &Case, events: &[&str], rng: &mut StdRng) -> Case {
    let mut text = format!("{layout} seed={}", rng.random_range(1..100));
    if events.contains(&"deploy:failed-migration") {
        text += " migration";
    }
    for (setting, percent) in SETTINGS {
        let extended = format!("{text} {setting}");
        if rng.random_ratio(percent, 100) && !text.contains(setting) && Case::parse(&extended).is_ok() {
            text = extended;
        }
    }
    let mut pause = "";
    for event in events {
        text = format!("{text} {pause} {event}");
        pause = PAUSES[rng.random_range(0..PAUSES.len())];
    }
    Case::parse(&text).expect("a generated case is valid")
}
