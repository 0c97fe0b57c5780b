//! Lets the volume commands take the start of a generated name, as `volume ls` shows it.

use anyhow::ensure;
use shoal_client::api::volume::{SHORT_NAME_LEN, VolumeSizes};
use shoal_client::session::Session;

/// Completes each name that is the start of a generated one. A volume with exactly that name wins.
pub(super) async fn expand(session: &Session, names: &mut [String]) -> anyhow::Result<()> {
    let may_be_short = |name: &String| {
        (SHORT_NAME_LEN..64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    if !names.iter().any(may_be_short) {
        return Ok(());
    }
    let rows = session
        .cluster()
        .await?
        .volumes(Vec::new(), VolumeSizes::Skip)
        .await?
        .rows;
    for name in names {
        if !may_be_short(name) || rows.iter().any(|row| row.name == *name) {
            continue;
        }
        let mut matches = rows
            .iter()
            .filter(|row| row.has_generated_name() && row.name.starts_with(&*name));
        let Some(first) = matches.next() else {
            continue;
        };
        ensure!(
            matches.all(|other| other.name == first.name),
            "several volumes start with {name}: use the full name from `shoal volume ls -q`"
        );
        name.clone_from(&first.name);
    }
    Ok(())
}
