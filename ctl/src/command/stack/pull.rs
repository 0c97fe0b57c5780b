//! `shoal stack pull`: pulls a stack's images onto the nodes ahead of a deploy, without changing the stack.

use std::pin::pin;

use clap::Args;
use futures::StreamExt as _;
use shoal_client::api::{ClusterClient, RegistryCredential};
use shoal_client::exit::{Exit, ExitError, usage_error};
use shoal_client::session::Session;
use shoal_terminal::render::output::print_line;

use super::build::BuildMode;
use super::deploy::{PrepareOptions, load_credentials, prepare};
use super::files::ComposeFileArgs;
use super::select::SelectArgs;
use crate::command::images::ResolvePolicy;

/// Arguments of `stack pull`.
#[derive(Debug, Args)]
pub struct StackPullArgs {
    #[command(flatten)]
    files: ComposeFileArgs,
    #[command(flatten)]
    select: SelectArgs,
    /// With -c, when to resolve image tags to digests, as in `stack deploy`
    #[arg(long, visible_alias = "pull", value_name = "WHEN", requires = "files")]
    resolve_image: Option<ResolvePolicy>,
    /// Use this workstation's credentials for the images' registries; the cluster does not store them
    #[arg(long)]
    with_registry_auth: bool,
    /// Stack name; optional with -c, as in `stack deploy`
    stack: Option<String>,
}

pub(super) async fn run(session: &Session, args: StackPullArgs) -> anyhow::Result<Exit> {
    let (mut cluster, stack, spec, credentials) = if args.files.has_files() {
        let options = PrepareOptions {
            files: &args.files,
            select: &args.select,
            stack: args.stack.clone(),
            prune: false,
            resolve: args.resolve_image,
            is_deploy: false,
            build_mode: BuildMode::Skip,
            images_from: None,
            with_registry_auth: args.with_registry_auth,
            allow_unset: true,
            on_failure: None,
        };
        let prepared = prepare(session, &options).await?;
        let spec = Some(prepared.converted.spec);
        (prepared.cluster, prepared.stack, spec, prepared.credentials)
    } else {
        let message = "a stack name or file is required; use `shoal stack pull STACK` for a deployed stack's images, \
             or -c FILE for a file's images";
        let stack = args.stack.ok_or_else(|| usage_error(message))?;
        args.files.reject_file_flags()?;
        args.select.reject_flags()?;
        let mut cluster = session.cluster().await?;
        let credentials = if args.with_registry_auth {
            credentials_for_deployed_stack(&mut cluster, &stack).await?
        } else {
            Vec::new()
        };
        (cluster, stack, None, credentials)
    };
    let mut pulled = pin!(cluster.pull_stack(&stack, spec.as_ref(), credentials).await?);
    let (mut done, mut failed, mut total) = (0, 0, 0);
    while let Some(result) = pulled.next().await {
        let result = result?;
        done += 1;
        total = result.total;
        let label = format!("[{done}/{total}] {} {}", result.node_name, result.image);
        if result.error.is_empty() {
            print_line(label);
        } else {
            failed += 1;
            anstream::eprintln!("{label}: {}", result.error);
        }
    }
    if done < total {
        let message = format!(
            "lost the connection to the manager after {done} of {total} pulls; run the command again \
             (existing images are not downloaded again)"
        );
        return Err(ExitError::with(Exit::NoManager, message));
    }
    if failed > 0 {
        anyhow::bail!("{failed} of {total} image pulls failed");
    }
    Ok(Exit::Success)
}

/// Loads this workstation's credentials for the images of a deployed stack.
async fn credentials_for_deployed_stack(
    cluster: &mut ClusterClient,
    stack: &str,
) -> anyhow::Result<Vec<RegistryCredential>> {
    let name = cluster.stack(stack).await?.name;
    let rows = cluster.stack_services(&name).await?;
    let by_registry = load_credentials(rows.iter().map(|row| row.image.as_str()));
    Ok(by_registry.into_values().collect())
}
