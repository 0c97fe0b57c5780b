//! Golden tests from Docker's JSON to the report and the exported files.
//!
//! Each paragraph of `cases/*.script` starts from `cases/world.json`. Its indented lines are the output of the command above
//! them; `SHOAL_BLESS=1` rewrites those.
//!
//! | command | effect |
//! | --- | --- |
//! | `set PATH JSON`, `unset PATH`, `copy FROM TO` | changes the world; a path can start with one of its `shortcuts` |
//! | `report FLAGS`, `export FLAGS` | plans the Swarm, or with `--project` the Compose project |

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use clap::Parser;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_client::api::{ImageContent, ImageLookup};
use shoal_compose::{ComposeInput, LoadOptions};

use super::DataChoices;
use crate::engine::EngineAddress;
use crate::hosts::OriginHost;
use crate::observe::{HostImage, HostVolumes, Observation};
use crate::project::{self, ComposeProject};
use crate::survey::{Selection, Survey};
use crate::swarm::control::pinned_specs;
use crate::swarm::{Swarm, translate};
use crate::view::ContainerSummary;
use crate::{export, list, report};

#[derive(Deserialize)]
struct World {
    swarm: Swarm,
    project: ComposeProject,
    /// The project's file.
    compose: Value,
    /// The hosts with an agent, or `None` without a cluster.
    agents: Option<Vec<String>>,
    /// The hosts that respond.
    hosts: BTreeMap<String, WorldHost>,
    /// The digest of each reference, if its registry has it.
    registry: BTreeMap<String, Option<String>>,
}

#[derive(Deserialize)]
struct WorldHost {
    volumes: BTreeSet<String>,
    containers: Vec<ContainerSummary>,
    /// The fingerprint and the containers of each image, unless the agent is too old.
    images: BTreeMap<String, Option<(String, Vec<String>)>>,
}

#[derive(Parser)]
struct CaseArgs {
    #[arg(long)]
    project: bool,
    #[command(flatten)]
    choices: DataChoices,
}

fn cases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/plan/cases")
}

fn initial_world() -> Value {
    serde_json::from_slice(&fs::read(cases().join("world.json")).unwrap()).unwrap()
}

/// Returns the value at a path, and creates it if it is missing.
fn at<'w>(world: &'w mut Value, path: &str) -> &'w mut Value {
    let first = path.split('/').next().unwrap();
    let path = path.replacen(first, world["shortcuts"][first].as_str().unwrap_or(first), 1);
    path.split('/').fold(world, |value, key| match value {
        Value::Array(items) => {
            let index: usize = key.parse().unwrap();
            items.resize(items.len().max(index + 1), Value::Null);
            &mut items[index]
        }
        object => &mut object[key],
    })
}

fn observe(world: &World) -> Observation {
    let mut observed = Observation::default();
    for (name, host) in &world.hosts {
        observed.volumes.insert(
            name.clone(),
            HostVolumes::new(host.volumes.clone(), &host.containers),
        );
        for reference in world.registry.keys() {
            let image = match host.images.get(reference).cloned() {
                None => HostImage::Absent,
                Some(None) => HostImage::Undescribed,
                Some(Some((fingerprint, container_ids))) => HostImage::Described(ImageContent {
                    fingerprint,
                    container_ids,
                }),
            };
            observed
                .images
                .entry(reference.clone())
                .or_default()
                .insert(name.clone(), image);
        }
    }
    for (reference, digest) in world.registry.clone() {
        observed.lookups.insert(
            reference,
            ImageLookup {
                digest,
                platforms: Vec::new(),
                failure: "not found".to_owned(),
            },
        );
    }
    observed.nodes = world.agents.as_ref().map(|agents| {
        world
            .swarm
            .hosts()
            .iter()
            .filter(|host| agents.contains(&host.name))
            .map(OriginHost::to_node)
            .collect()
    });
    observed
}

fn run(world: &Value, line: &str) -> anyhow::Result<String> {
    let (world, args) = (
        World::deserialize(world)?,
        CaseArgs::try_parse_from(line.split(' '))?,
    );
    let (observed, dir) = (observe(&world), tempfile::tempdir()?);
    let mut selection = Selection {
        choices: args.choices,
        ..Selection::default()
    };
    let survey = if args.project {
        let path = dir.path().join("compose.yaml");
        fs::write(&path, serde_json::to_string_pretty(&world.compose)?)?;
        let options = LoadOptions {
            files: vec![ComposeInput::File(path)],
            ..LoadOptions::default()
        };
        Survey::of_project(
            &world.project,
            selection.project.insert(shoal_compose::load(&options).unwrap()),
        )?
    } else {
        Survey {
            hosts: world.swarm.hosts(),
            groups: translate::groups(&world.swarm),
        }
    };
    if line.starts_with("report") {
        let plan = super::for_move(survey, &observed, &selection)?;
        let mut text = report::describe_groups(&plan, &EngineAddress::default(), &selection);
        text += &report::describe_hosts(&plan, None);
        for pin in plan
            .groups
            .iter()
            .flat_map(|group| &group.workloads)
            .flat_map(|workload| workload.volume_pins())
        {
            text += &format!("pin {} to {}\n", pin.service, list(&pin.nodes));
            for (path, volume) in &pin.anonymous_volumes {
                text += &format!("keep {path} in volume {volume:.12}\n");
            }
        }
        for template in plan.pulls.iter().map(|service| &service.template) {
            text += &format!(
                "pull {} on {}\n",
                template.container.image_reference(),
                list(&template.placement.constraints)
            );
        }
        return Ok(text);
    }
    if args.project {
        return Ok(
            project::override_file(&world.project.containers, &world.project.host).unwrap_or_default(),
        );
    }
    let group = super::for_export(survey, &observed, &selection)?.remove(0);
    let files = export::files_of(&group.workloads[0], &group);
    export::write_all(&files, dir.path())?;
    let problems = export::verify(&group.workloads[0], dir.path()).join("\n");
    Ok(format!(
        "{}{problems}",
        String::from_utf8_lossy(&files["shop.yaml"])
    ))
}

/// Returns the script with its actual output.
fn replay(script: &str) -> String {
    let (mut world, mut actual) = (initial_world(), String::new());
    for line in script.lines().filter(|line| !line.starts_with(' ')) {
        actual += &format!("{line}\n");
        match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
            [""] => world = initial_world(),
            ["#", ..] => {}
            ["set", path, json] => *at(&mut world, path) = serde_json::from_str(json).expect(line),
            ["copy", from, to] => {
                let value = at(&mut world, from).clone();
                *at(&mut world, to) = value;
            }
            ["unset", path] => {
                let (parent, key) = path.rsplit_once('/').unwrap();
                at(&mut world, parent)
                    .as_object_mut()
                    .unwrap()
                    .remove(key)
                    .expect(line);
            }
            ["report" | "export", ..] => {
                let output = run(&world, line).unwrap_or_else(|error| format!("error: {error:#}"));
                actual.extend(
                    output
                        .lines()
                        .filter(|line| !line.is_empty())
                        .map(|line| format!("  {line}\n")),
                );
            }
            _ => panic!("unknown command: {line}"),
        }
    }
    actual
}

#[test]
fn plans_match_the_golden_scripts() {
    for name in ["data", "hosts", "gaps", "swarm", "project"] {
        let path = cases().join(name).with_extension("script");
        let actual = replay(&fs::read_to_string(&path).unwrap());
        if std::env::var_os("SHOAL_BLESS").is_some() {
            fs::write(&path, &actual).unwrap();
        }
        for (actual, expected) in actual
            .split("\n\n")
            .zip(fs::read_to_string(&path).unwrap().split("\n\n"))
        {
            assert!(
                actual == expected,
                "{name}.script expects\n{expected}\n\nbut the result is\n{actual}"
            );
        }
    }
}

#[test]
fn way_back_admits_one_host_after_another_and_the_next_move_drops_its_constraints() {
    let swarm = |world: &Value| World::deserialize(world).unwrap().swarm;
    let save = |world: &Value| translate::groups(&swarm(world))[0].origin.services["shop_db"].clone();
    let mut world = initial_world();
    *at(&mut world, "replicas") = json!(2);
    *at(&mut world, "constraints") = json!(["node.labels.db==1"]);
    *at(&mut world, "container/Future") = json!(true);
    let (saved, hosts) = (save(&world), swarm(&world).hosts());
    let steps = pinned_specs(&saved, &["c".to_owned(), "a".to_owned()], &hosts).unwrap();
    let views = steps.iter().map(|step| step.view().unwrap());
    let summary: Value = views
        .map(|spec| json!([spec.replicas(), spec.constraints()[1]]))
        .collect();
    assert_eq!(summary, json!([[1, "node.id==id-c"], [2, "node.id!=id-b"]]));
    assert!(pinned_specs(&saved, &["d".to_owned()], &hosts).is_err());
    *at(&mut world, "service/Spec") = steps[1].spec.clone();
    assert_eq!(*at(&mut world, "container/Future"), json!(true));
    assert_eq!(save(&world), saved);
}

#[test]
fn way_back_mounts_the_anonymous_volumes_by_name_and_the_next_move_reverses_that() {
    let save = |world: &Value| {
        translate::groups(&World::deserialize(world).unwrap().swarm)[0]
            .origin
            .services["shop_db"]
            .clone()
    };
    let mut world = initial_world();
    *at(&mut world, "container/Mounts") = json!([{"Type": "volume", "Target": "/declared"}]);
    let saved = save(&world);
    let volumes =
        [("/declared", "aaa"), ("/of-image", "bbb")].map(|(path, name)| (path.to_owned(), name.to_owned()));
    *at(&mut world, "service/Spec") = saved.with_volumes(&volumes.into()).spec;
    let expected = json!([
        {"Type": "volume", "Source": "aaa", "Target": "/declared"},
        {"Type": "volume", "Source": "bbb", "Target": "/of-image"},
    ]);
    assert_eq!(*at(&mut world, "container/Mounts"), expected);
    assert_eq!(save(&world), saved);
}
