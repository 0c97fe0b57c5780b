//! Checks the backups of a deploy with `--only`. The file declares a backup on a volume, but it is deployed with one
//! service, which may not be selected.

use shoal_client::exit::usage_error;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::backup::VolumeBackup;

/// A backup with the full name of the service that has it.
pub(super) type HeldBackup = (String, VolumeBackup);

pub(super) fn held_by<'a>(
    services: impl Iterator<Item = (&'a String, &'a Vec<VolumeBackup>)>,
) -> Vec<HeldBackup> {
    services
        .flat_map(|(name, backups)| backups.iter().map(move |backup| (name.clone(), backup.clone())))
        .collect()
}

/// Returns a warning for each volume of the `selected` services whose `declared` backup stays undeployed.
///
/// Fails if the deploy would remove a `running` backup that the file only moves to another service.
pub(super) fn check_partial(
    declared: &[HeldBackup],
    running: &[HeldBackup],
    selected: &[ServiceSpec],
) -> anyhow::Result<Vec<String>> {
    let is_selected = |name: &str| selected.iter().any(|spec| spec.name == name);
    let mut warnings = Vec::new();
    for (holder, backup) in declared.iter().filter(|(holder, _)| !is_selected(holder)) {
        let volume = backup.volume.as_str();
        let mut mounts = selected.iter().flat_map(|spec| &spec.template.container.mounts);
        let is_mounted = mounts.any(|mount| mount.volume() == Some(volume));
        match running.iter().find(|(_, current)| current.volume == volume) {
            Some((previous, _)) if is_selected(previous) => {
                return Err(usage_error(format!(
                    "the backup of volume {volume} moves from {previous} to {holder}, so this deploy would end it: add \
                     --only {holder}"
                )));
            }
            Some((_, current)) if current == backup => {}
            _ if is_mounted => warnings.push(format!(
                "the file's backup of volume {volume} is not deployed, because it belongs to {holder}: add --only {holder}"
            )),
            _ => {}
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use shoal_compose::{ComposeInput, LoadOptions, LoadedStack, convert, load};

    use super::{check_partial, held_by};
    use crate::command::stack::locations::ConflictLocations;

    const FILE: &str = "
services:
  audit: {image: x, volumes: ['data:/data:ro']}
  db: {image: x, volumes: ['data:/data']}
  web: {image: x}
volumes:
  data: {x-shoal: {backup: {to: offsite, stop: true}}}
";

    fn loaded() -> LoadedStack {
        let files = vec![ComposeInput::Text("compose.yaml".to_owned(), FILE.to_owned())];
        load(&LoadOptions {
            files,
            stack_name: Some("shop".to_owned()),
            ..LoadOptions::default()
        })
        .unwrap()
    }

    #[test]
    fn a_partial_deploy_neither_skips_nor_ends_a_backup_silently() {
        let all = convert(&loaded().model, "shop").spec.services;
        let declared = held_by(all.iter().map(|spec| (&spec.name, &spec.settings.backups)));
        let (audit, web) = (&all[..1], &all[2..]);
        assert!(check_partial(&declared, &[], audit).unwrap()[0].ends_with("add --only shop_db"));
        assert!(check_partial(&declared, &[], web).unwrap().is_empty());
        assert!(check_partial(&declared, &declared, audit).unwrap().is_empty());
        let on_audit = [("shop_audit".to_owned(), declared[0].1.clone())];
        assert!(check_partial(&declared, &on_audit, audit).is_err());
        assert!(check_partial(&declared, &on_audit, &all).unwrap().is_empty());
    }

    #[test]
    fn an_unknown_target_gets_its_file_and_line() {
        let error = anyhow::anyhow!("backup target offsite does not exist");
        assert_eq!(
            ConflictLocations::new(&loaded()).add_to(error).to_string(),
            "compose.yaml:7:33"
        );
    }
}
