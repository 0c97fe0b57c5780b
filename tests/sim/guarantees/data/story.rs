//! The words of a story, the named stories, and the random ones.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use shoal_proto::spec::backup::BackupMethod;

pub(super) const HOSTS: usize = 3;

/// Stories that always run. Each begins with the database on h1, with rows, and with a saved state of the cluster.
pub(super) const NAMED: &[&str] = &[
    // One story for each exception, in their order.
    "backup write stop restore:1 start",
    "stop rm:1 start",
    "backup truncate backup accept backup",
    "backup truncate write backup backup",
    "stop use-empty:2 start@120 cut:2 lose:2 heal@0 wipe:2",
    "backup write stop start@120 cut:1@0 restore-use:2",
    "backup write lose:1 restore:2@0 heal",
    "lose:1 recover-early deploy",
    "cut:1 recover-early deploy recover heal",
    // The same exceptions, on a host that is cut off and keeps running.
    "stop use-empty:2 start@120 cut:2 wipe:2",
    "backup write cut:1 restore:2@0 heal",
    "backup cut:1 restore:2 write recover wipe:2 heal",
    // The volume vanishes, or an empty one takes its place.
    "backup stop wipe:1 start follow:1",
    "dump backup wipe:1 follow:1",
    "adopted backup stop recreate:1 backup backup move:2 start",
    "padded backup stop recreate:1 backup backup",
    "move-rm:2@2500 recreate:2",
    "backup stop restore-use:2@0 recreate:2 start",
    // The operator starts afresh, which needs no further command. Only the copy's identity shows it.
    "rm-stack wipe:1 deploy",
    "padded backup rm-stack rm:1 deploy backup backup backup restore:2",
    "padded backup rm-stack wipe:1 deploy backup backup backup",
    "backup truncate backup backup backup lose:1 follow:1",
    "backup rm-stack deploy lose:1 follow:1",
    // The recovered state points at a stale copy.
    "move:2 write backup recover backup backup follow:1",
    "move:2 write lose:2 recover",
    "backup lose:1 restore:2 write heal@0 recover",
    "backup cut:1 restore:2 write heal@0 recover",
    "move:2@0 save write recover",
    "move:2 write recover-early deploy",
    "move:2 write recover stop rm:1 start",
    "rm-stack save deploy move-rm:3 write lose:3 recover deploy",
    "backup move:2 write lose:3 lose:1 recover follow:2",
    "backup write backup move:3 recover restore-oldest:3 recover-use:3",
    "recover-early lose:1 deploy",
    // A second copy exists.
    "backup write lose:1 restore:2@0 restore-use:3 rm-stack rm:3 deploy",
    "backup write restore:2 write rm-stack deploy",
    "backup write restore-use:2 write crash",
    "move:2 write backup use:1 backup backup backup",
    "adopted backup stop restore:2 start",
    "cold backup recover-early deploy@0 restore-use:3",
    // The commands of `why` must allow for other copies, and for a slot that has never run.
    "move:2 backup lose:2 follow:1",
    "move:2 backup lose:3 lose:2 follow:1",
    "dump move:2 backup lose:3 lose:2 follow:1",
    "move:3 lose:3 follow:2",
    "backup recreate:2 lose:3 lose:1 follow:2",
    "lose:1 follow:1 lose:2 follow:2",
    "backup lose:1 rm-stack deploy follow:1",
    "lose:1 follow:2 recover rm-stack",
    "lose:1 follow:3 stop rm:2 start follow:3",
    "backup lose:1@500 restore:3 wipe:3 follow:2",
    "seed=21743 lose:1 follow:2 recover-use:3 recreate:3",
    "cold move:3 wipe:1 failed-backup@500 recreate:3",
    // The task is waiting in the saved state, and scheduling is paused during the choice.
    "move:2 wipe:2 save recover-use:1",
    "seed=57165 backup move:3@2500 save recover-use:1",
    // The only evidence of a newer copy is deleted.
    "lose:1 follow:1 recover wipe:2",
    "lose:1 follow:1 recover recreate:2",
    "move:3 lose:3 recover stop rm:1",
    // An empty volume was chosen, and never created.
    "move-rm:2 stop use-empty:1 save recover",
    "seed=68750 backup use-empty:2 stop rm:2 start restore-oldest:2 rm-stack wipe:2",
    // A restore races with a move, or with the first placement.
    "seed=68809 cold backup move-rm:3@0 stop@1500 restore-oldest:3",
    "seed=23548 backup rm-stack rm:1 deploy@0 restore-use:3",
    // A recovered cluster meets the traces of later commands.
    "backup restore-use:3@0 rm:3 lose:3 recover",
    "backup lose:1 restore-use:3 stop rm:3 start heal lose:3 recover",
    "backup move:3 recover save recreate:3 restore-oldest:3 recover",
    "seed=26420683672 cold backup recover move:3@1500 save lose:3 rm:2 start follow:3 recover",
    "seed=24874 backup cut:1 rm-stack@1500 rm:1 deploy@500 recover-early deploy@1500 write",
    "stop use-empty:2 save lose:2 recover-use:3",
    "use-empty:3@0 lose:3 save recover",
    "seed=5808656 backup rm-stack wipe:1 deploy@0 cut:1 save restore:2 recover",
    "backup lose:1 follow:3 recover heal restore-oldest:2",
    "backup wipe:1 restore-use:3@0 recover stop rm:1",
    "seed=5814917 keep=2 dump adopted backup recreate:1@0 restore-use:2 rm-stack deploy@4000 truncate lose:2 recover@2500 stop rm:1 start@0",
    "lose:1 follow:3 stop rm:2 start lose:2 follow:2",
    "stop rm:1 start@500 cut:1 recreate:1",
    "move:2 stop rm:2 start save recover wipe:1",
    "backup lose:1 restore:3 lose:3 follow:1 stop rm:2 start follow:2",
    "backup restore:3 save recreate:3 rm-stack rm:1 deploy recover",
    "backup cut:1 follow:3 save use:2 lose:2 recover follow:3",
    "backup restore:3 save stop rm:1 start recover-use:2 rm-stack",
    "seed=62580804 cold backup backup lose:1 use-empty:2@500 cut:2@0 recover move-rm:3@1500",
    // An update waits for the volume too.
    "seed=62569898 dump backup lose:1 restore:2@2500 restore:1 recreate:1 recover-use:3 follow:1 recover deploy election",
    "seed=5791109 cold backup crash deploy@1500 crash wipe:1 use-empty:2",
    "seed=5812027 move:3 lose:3 follow:2 save move:3 deploy@2500 crash recreate:2",
    "seed=26420684170 dump backup election recreate:1 save lose:1 deploy move:2@2500 cancel@4000 crash",
    "cold backup lose:1 restore:2 recover restore:2@0",
    "seed=12528825 cold backup wipe:1 use-empty:3 move:1@2500 cancel recover wipe:3 rm-stack",
    "lose:1 follow:1 move-rm:3 rm-stack rm:3 deploy follow:3",
    "seed=75327395 keep=1 cold padded backup recover@0 stop start@2500 rm-stack@2500 rm:1@2500 deploy lose:1 recover recover heal@500 backup",
    "backup move-rm:2 lose:2 recover restore:3 rm-stack rm:1",
    "seed=75358695 backup stop rm:1 start recover lose:1 recover recover heal@500 lose:1 follow:1 lose:2 lose:1 follow:1",
    "use-empty:2 recover rm-stack@0 save recover-use:2",
    "move:2 lose:2 recover save recover stop rm:1 rm:1",
    "lose:1 follow:3 move:3 drain:3 crash follow:2",
    "drain:1 crash follow:2 lose:2 follow:3",
    "image move-rm:2 lose:2 follow:2",
    // The host loses power between a task's assignment and its start.
    "seed=318820 shared reboot:1@1500 lose:1 follow:3",
    "backup lose:1 restore:2@500 move-rm:3@1500",
    "reboot:1 write drain:1 undrain write drain:1 crash follow:1",
    // The data in an image's `VOLUME` passes to each next task.
    "image deploy write crash write stop start write reboot:1 rm-stack deploy",
    "image drain:1 undrain write drain:1 crash follow:1 write deploy",
    "image lose:1 follow:1 write heal deploy",
    "image-late deploy deploy reboot:1 stop start drain:1 undrain",
    "image-late stop start rm-stack deploy",
    // A host path exists on every node, and only one has the files.
    "host-path reboot:1 write drain:1 undrain write deploy rm-stack deploy",
    "host-path drain:1 crash follow:1 write undrain deploy",
    "host-path lose:1 follow:1 write heal crash",
    // The writer of shared storage is cut off, and keeps writing.
    "shared cut:1 write deploy write heal write",
    "shared cut:1 stop write start write follow:1 write",
    "shared-path cut:1 rm-stack deploy write follow:1 write",
    "shared lease cut:1@4000 write election follow:1 write heal",
    "shared-path lease cut:1 write follow:1 write reboot:2 drain:3",
    "seed=945144 image move-rm:3 move:1@2500 cancel drain:3 crash follow:2",
];

/// The phrases of random stories. Each `H` becomes a host, and `D` the host that probably has the data.
const PHRASES: &str = "write, write, write backup, backup, backup backup backup, truncate, truncate backup backup, \
    failed-backup, accept, crash, election, lose:D, lose:H, cut:D, heal, heal, wipe:D, wipe:H, recreate:D, recreate:H, \
    move:H, move:H, move-rm:H, move:H@2500 cancel, rm:H, stop rm:D start, use:H, use-empty:H, restore:H, restore-use:H, \
    lose:D restore:H, stop restore-oldest:D start, stop, start, deploy, deploy, rm-stack, rm-stack deploy, \
    rm-stack wipe:D deploy, rm-stack rm:D deploy, save, save, recover, recover, recover, recover-early deploy, \
    recover-use:H, follow:H, follow:H, lose:D follow:H, lose:H lose:D follow:H, move:H write recover, \
    lose:D recover, stop rm:H start";

/// The phrases for every place other than a named volume.
const COMMON_PHRASES: &str = "write, write, crash, election, lose:D, lose:H, cut:D, cut:D write, heal, heal, reboot:D, \
    reboot:H, drain:D, drain:H, drain:D undrain, undrain, stop, start, stop start, deploy, deploy, rm-stack, \
    rm-stack deploy";
const ADVICE_PHRASES: &str = "follow:H, lose:D follow:H, cut:D follow:H, drain:D crash follow:H";
const MOVE_PHRASES: &str = "move:H, move-rm:H, move:H@2500 cancel";

/// The first words of the stories about other places, each with its further phrases.
const OTHER_PLACES: [(&str, &[&str]); 8] = [
    ("image", &[ADVICE_PHRASES, MOVE_PHRASES]),
    // Until its first stop, nothing tells this database from a stateless service.
    ("image-late deploy", &[MOVE_PHRASES]),
    ("host-path", &[ADVICE_PHRASES]),
    ("host-path", &[]),
    ("shared", &[ADVICE_PHRASES]),
    ("shared lease", &[ADVICE_PHRASES]),
    ("shared-path", &[ADVICE_PHRASES]),
    ("shared-path lease", &[ADVICE_PHRASES]),
];

/// The place of the database's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    NamedVolume,
    /// The image's `VOLUME`.
    Image,
    /// The same, for a database that writes only when it is stopped.
    ImageAtStop,
    /// A directory that exists on the disk of every host.
    HostPath,
    /// An NFS volume.
    SharedVolume,
    /// A directory at which every host has mounted the same network file system.
    SharedPath,
}

impl Place {
    pub(super) const fn is_anonymous(self) -> bool {
        matches!(self, Self::Image | Self::ImageAtStop)
    }

    pub(super) const fn is_shared(self) -> bool {
        matches!(self, Self::SharedVolume | Self::SharedPath)
    }
}

/// An event. Its number is a host, counted from zero, unless stated otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Incident {
    Write,
    /// The application deletes all of its data.
    Truncate,
    Backup,
    FailedBackup,
    Accept,
    Crash,
    Election,
    Lose(usize),
    /// The host loses its link, and its containers keep running.
    Cut(usize),
    Heal,
    /// The host loses power, and returns after the managers have marked it as down.
    Reboot(usize),
    Drain(usize),
    /// All drains end.
    Undrain,
    /// The volume and its containers are deleted behind Shoal's back.
    Wipe(usize),
    /// A wipe, and then `docker volume create`.
    Recreate(usize),
    Move(usize),
    MoveAndRemove(usize),
    CancelMove,
    RemoveVolume(usize),
    Use(usize),
    UseEmpty(usize),
    Restore(usize),
    RestoreAndUse(usize),
    RestoreOldest(usize),
    Stop,
    Start,
    Deploy,
    RemoveStack,
    /// A backup of the cluster's state.
    Save,
    Recover,
    /// A recovery from a state that predates the first deploy.
    RecoverEarly,
    /// A recovery in which the operator chooses a copy before the resume.
    RecoverAndUse(usize),
    /// If the service waits, the operator pastes the fix at this position in `shoal why`.
    Follow(usize),
}

#[derive(Debug)]
pub(super) struct DataStory {
    pub(super) seed: u64,
    pub(super) place: Place,
    pub(super) has_lease: bool,
    pub(super) keep: u32,
    pub(super) method: BackupMethod,
    /// Whether an empty database is almost as large as a full one.
    pub(super) is_padded: bool,
    /// Whether the volume has data before the first deploy.
    pub(super) is_adopted: bool,
    /// Each event with its word, and the milliseconds until the next one if the cluster gets no time to settle.
    pub(super) events: Vec<(String, Incident, Option<u64>)>,
}

impl DataStory {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut story = Self {
            seed: 0,
            place: Place::NamedVolume,
            has_lease: false,
            keep: 2,
            method: BackupMethod::Live,
            is_padded: false,
            is_adopted: false,
            events: Vec::new(),
        };
        for word in text.split_whitespace() {
            story
                .add(word)
                .ok_or_else(|| format!("unknown word {word:?}: see tests/README.md"))?;
        }
        Ok(story)
    }

    fn add(&mut self, word: &str) -> Option<()> {
        match word.split_once(['=', '@']).unwrap_or((word, "")) {
            ("seed", seed) => self.seed = seed.parse().ok()?,
            ("keep", keep) => self.keep = keep.parse().ok()?,
            ("image", "") => self.place = Place::Image,
            ("image-late", "") => self.place = Place::ImageAtStop,
            ("host-path", "") => self.place = Place::HostPath,
            ("shared", "") => self.place = Place::SharedVolume,
            ("shared-path", "") => self.place = Place::SharedPath,
            ("lease", "") => self.has_lease = true,
            ("cold", "") => self.method = BackupMethod::Stop,
            ("dump", "") => self.method = BackupMethod::Command(vec!["dump".to_owned()]),
            ("padded", "") => self.is_padded = true,
            ("adopted", "") => self.is_adopted = true,
            (event, "") => self.events.push((word.to_owned(), incident(event)?, None)),
            (event, pause) => {
                self.events
                    .push((word.to_owned(), incident(event)?, Some(pause.parse().ok()?)))
            }
        }
        Some(())
    }

    pub(super) fn has_fault(&self) -> bool {
        self.events.iter().any(|(_, incident, _)| {
            matches!(
                incident,
                Incident::Crash
                    | Incident::Election
                    | Incident::Lose(_)
                    | Incident::Cut(_)
                    | Incident::Reboot(_)
                    | Incident::Wipe(_)
                    | Incident::Recreate(_)
                    | Incident::Recover
                    | Incident::RecoverEarly
                    | Incident::RecoverAndUse(_)
            )
        })
    }

    pub(super) const fn has_dumps(&self) -> bool {
        matches!(self.method, BackupMethod::Command(_))
    }
}

fn incident(word: &str) -> Option<Incident> {
    let (verb, number) = word.split_once(':').unwrap_or((word, ""));
    let position = number
        .parse::<usize>()
        .ok()
        .and_then(|number| number.checked_sub(1));
    let host = position.filter(|host| *host < HOSTS);
    Some(match verb {
        "write" => Incident::Write,
        "truncate" => Incident::Truncate,
        "backup" => Incident::Backup,
        "failed-backup" => Incident::FailedBackup,
        "accept" => Incident::Accept,
        "crash" => Incident::Crash,
        "election" => Incident::Election,
        "lose" => Incident::Lose(host?),
        "cut" => Incident::Cut(host?),
        "heal" => Incident::Heal,
        "reboot" => Incident::Reboot(host?),
        "drain" => Incident::Drain(host?),
        "undrain" => Incident::Undrain,
        "wipe" => Incident::Wipe(host?),
        "recreate" => Incident::Recreate(host?),
        "move" => Incident::Move(host?),
        "move-rm" => Incident::MoveAndRemove(host?),
        "cancel" => Incident::CancelMove,
        "rm" => Incident::RemoveVolume(host?),
        "use" => Incident::Use(host?),
        "use-empty" => Incident::UseEmpty(host?),
        "restore" => Incident::Restore(host?),
        "restore-use" => Incident::RestoreAndUse(host?),
        "restore-oldest" => Incident::RestoreOldest(host?),
        "stop" => Incident::Stop,
        "start" => Incident::Start,
        "deploy" => Incident::Deploy,
        "rm-stack" => Incident::RemoveStack,
        "save" => Incident::Save,
        "recover" => Incident::Recover,
        "recover-early" => Incident::RecoverEarly,
        "recover-use" => Incident::RecoverAndUse(host?),
        "follow" => Incident::Follow(position?),
        _ => return None,
    })
}

/// Returns the story of a seed about a named volume.
pub(super) fn random(seed: u64) -> String {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut below = |count: usize| rng.random_range(0..count);
    let method = ["", " padded", " cold", " cold padded", " dump"][below(5)];
    let origin = ["", "", " adopted"][below(3)];
    let text = format!("seed={seed} keep={}{method}{origin} backup", 1 + below(2));
    continued(text, PHRASES, &mut rng)
}

/// Returns the story of a seed about another place.
pub(super) fn random_elsewhere(seed: u64) -> String {
    let (opening, further) = OTHER_PLACES[seed as usize % OTHER_PLACES.len()];
    let phrases = [&[COMMON_PHRASES], further].concat().join(", ");
    continued(
        format!("seed={seed} {opening}"),
        &phrases,
        &mut StdRng::seed_from_u64(seed),
    )
}

/// Appends random phrases to a story.
fn continued(mut text: String, phrases: &str, rng: &mut StdRng) -> String {
    let mut below = |count: usize| rng.random_range(0..count);
    let phrases: Vec<&str> = phrases.split(", ").collect();
    let mut data_host = "1".to_owned();
    for _ in 0..3 + below(8) {
        for word in phrases[below(phrases.len())].split(' ') {
            let host = (1 + below(HOSTS)).to_string();
            text += &format!(" {}", word.replace('H', &host).replace('D', &data_host));
            if word.contains("move") || word.contains("use") {
                data_host = host;
            }
            if !word.contains('@') && below(5) == 0 {
                text += &format!("@{}", [0, 500, 1_500, 2_500, 4_000][below(5)]);
            }
        }
    }
    text
}
