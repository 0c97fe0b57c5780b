//! Flags for mounts, secrets and configs.

use anyhow::{anyhow, bail};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::{BindRecursion, ConfigUse, FileTarget, Mount, MountKind, SecretUse};
use shoal_proto::spec::data::DataMark;
use shoal_text::values::{self, DEFAULT_FILE_MODE};

use super::FlagAction::Set;
use super::container::container;
use super::csv::CsvFields;
use super::{Flag, parse_key_value, remove_by, set};

/// Each entry has a name, a value name and example, help text and an action that applies `v` to spec `s`.
pub(super) static FLAGS: &[Flag] = &[
    Flag::update(
        "mount-rm",
        ("PATH", "/data"),
        "Remove the mount with this target",
        Set(|s, v| remove_by(&mut container(s).mounts, "mount at", v, |m| &m.destination)),
    ),
    Flag::create(
        "mount",
        ("MOUNT", "type=volume,source=data,target=/data"),
        "Mount a volume, host path, tmpfs or image",
        Set(mount_add),
    )
    .on_update("mount-add"),
    Flag::update(
        "data-rm",
        ("PATH", "/cache"),
        "Remove the mark of a path in the container",
        Set(|s, v| remove_by(&mut s.settings.data, "mark for", v, |mark| &mark.path)),
    ),
    Flag::create(
        "data",
        ("PATH=SCOPE", "/cache=scratch"),
        "Free the service from the data at a path: scratch for an anonymous volume, per-node or shared for a host path",
        Set(data_add),
    )
    .on_update("data-add"),
    Flag::new(
        "lease",
        ("DURATION", "1m"),
        "Stop a task on shared storage once its node is cut off this long, and start it elsewhere (0 waits for the node)",
        Set(|s, v| set(&mut s.settings.lease_ms, values::parse_duration_ms(v))),
    ),
    Flag::update(
        "secret-rm",
        ("NAME", "key"),
        "Remove a secret",
        Set(|s, v| remove_by(&mut container(s).secrets, "secret", v, |r| &r.name)),
    ),
    Flag::create(
        "secret",
        ("SECRET", "source=key,target=/run/key,mode=0400"),
        "Mount a secret as a file",
        Set(secret_add),
    )
    .on_update("secret-add"),
    Flag::update(
        "secret-env-rm",
        ("NAME", "DB_PASSWORD"),
        "Remove a variable that a secret fills",
        Set(secret_env_rm),
    ),
    Flag::create(
        "secret-env",
        ("NAME=SECRET", "DB_PASSWORD=db_password"),
        "Fill an environment variable from a secret",
        Set(secret_env_add),
    )
    .on_update("secret-env-add"),
    Flag::update(
        "config-rm",
        ("NAME", "conf"),
        "Remove a config",
        Set(|s, v| remove_by(&mut container(s).configs, "config", v, |r| &r.name)),
    ),
    Flag::create(
        "config",
        ("CONFIG", "source=conf,target=/etc/conf"),
        "Mount a config as a file",
        Set(config_add),
    )
    .on_update("config-add"),
];

fn mount_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let mut fields = CsvFields::parse(text)?;
    let kind = fields.take(&["type"])?.unwrap_or_else(|| "volume".to_owned());
    let destination = fields.require(&["target", "destination", "dst"], "the path in the container")?;
    let read_only = fields.take_flag(&["readonly", "ro"])?;
    let source = fields.take(&["source", "src"])?.unwrap_or_default();
    let kind = match kind.as_str() {
        "bind" => parse_bind_mount(&mut fields, source)?,
        "volume" => parse_volume_mount(&mut fields, source)?,
        "tmpfs" if source.is_empty() => parse_tmpfs_mount(&mut fields)?,
        "tmpfs" => bail!("a tmpfs mount has no source: remove source={source}"),
        "image" => parse_image_mount(&mut fields, source)?,
        other => bail!("invalid mount type {other}: use bind, volume, tmpfs or image"),
    };
    fields.finish("type, source, target, readonly, bind-propagation, bind-create-src, bind-recursive, volume-driver, volume-opt, volume-label, volume-nocopy, volume-subpath, tmpfs-size, tmpfs-mode, image-subpath")?;
    let mounts = &mut spec.template.container.mounts;
    if mounts.iter().any(|m| m.destination == destination) {
        bail!("duplicate mount target {destination}: each target must be unique");
    }
    mounts.push(Mount {
        destination,
        read_only,
        kind,
    });
    Ok(())
}

/// Adds a mark, or replaces the one of its path.
fn data_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let Some((path, scope)) = text.rsplit_once('=') else {
        bail!("expected PATH=SCOPE, such as /cache=scratch");
    };
    let scope = scope.parse()?;
    let marks = &mut spec.settings.data;
    marks.retain(|mark| mark.path != path);
    marks.push(DataMark {
        path: path.to_owned(),
        scope,
    });
    marks.sort();
    Ok(())
}

fn parse_bind_mount(fields: &mut CsvFields, source: String) -> anyhow::Result<MountKind> {
    if !source.starts_with('/') {
        bail!("source={source} is not an absolute host path");
    }
    let propagation = fields.take(&["bind-propagation"])?.unwrap_or_default();
    Ok(MountKind::Bind {
        source,
        propagation,
        create: fields.take_flag(&["bind-create-src"])?,
        recursion: match fields.take(&["bind-recursive"])? {
            Some(text) => {
                values::parse_bind_recursion(&text).map_err(|reason| anyhow!("bind-recursive: {reason}"))?
            }
            None => BindRecursion::Enabled,
        },
    })
}

fn parse_volume_mount(fields: &mut CsvFields, name: String) -> anyhow::Result<MountKind> {
    fn pairs<T: FromIterator<(String, String)>>(texts: Vec<String>) -> anyhow::Result<T> {
        texts.iter().map(|text| parse_key_value(text)).collect()
    }
    Ok(MountKind::Volume {
        name,
        driver: fields.take(&["volume-driver"])?.unwrap_or_default(),
        driver_options: pairs(fields.take_all(&["volume-opt"]))?,
        labels: pairs(fields.take_all(&["volume-label"]))?,
        no_copy: fields.take_flag(&["volume-nocopy"])?,
        subpath: fields.take(&["volume-subpath"])?.unwrap_or_default(),
    })
}

fn parse_image_mount(fields: &mut CsvFields, image: String) -> anyhow::Result<MountKind> {
    shoal_text::image::validate(&image).map_err(|reason| anyhow!("source: {reason}"))?;
    let subpath = fields.take(&["image-subpath"])?.unwrap_or_default();
    Ok(MountKind::Image { image, subpath })
}

fn parse_tmpfs_mount(fields: &mut CsvFields) -> anyhow::Result<MountKind> {
    let size_bytes = fields
        .take(&["tmpfs-size"])?
        .map_or(Ok(0), |text| values::parse_bytes(&text))?;
    let mode = fields
        .take(&["tmpfs-mode"])?
        .map_or(Ok(0), |text| parse_octal_mode(&text))?;
    Ok(MountKind::Tmpfs {
        size_bytes,
        mode,
        options: String::new(),
    })
}

fn parse_octal_mode(text: &str) -> anyhow::Result<u32> {
    Ok(values::parse_file_mode(text, 8)?)
}

/// Parses a secret or config reference: either a bare name or `source=,target=,uid=,gid=,mode=`.
fn parse_file_reference(
    text: &str,
    default_path: impl Fn(&str) -> String,
) -> anyhow::Result<(String, FileTarget)> {
    if !text.contains('=') {
        let file = FileTarget {
            path: default_path(text),
            uid: String::new(),
            gid: String::new(),
            mode: DEFAULT_FILE_MODE,
        };
        return Ok((text.to_owned(), file));
    }
    let mut fields = CsvFields::parse(text)?;
    let name = fields.require(&["source", "src"], "the name of the secret or config")?;
    let file = FileTarget {
        path: fields.take(&["target"])?.unwrap_or_else(|| default_path(&name)),
        uid: fields.take(&["uid"])?.unwrap_or_default(),
        gid: fields.take(&["gid"])?.unwrap_or_default(),
        mode: fields
            .take(&["mode"])?
            .map_or(Ok(DEFAULT_FILE_MODE), |text| parse_octal_mode(&text))?,
    };
    fields.finish("source, target, uid, gid, mode")?;
    Ok((name, file))
}

fn secret_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let (name, file) = parse_file_reference(text, str::to_owned)?;
    let list = &mut spec.template.container.secrets;
    if list.iter().any(|reference| reference.file.path == file.path) {
        bail!(
            "duplicate secret target {}: each target must be unique",
            file.path
        );
    }
    list.push(SecretUse::as_file(name, file));
    Ok(())
}

/// Replaces an earlier value or secret of the variable.
fn secret_env_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let Some((variable, secret)) = text.split_once('=') else {
        bail!("expected NAME=SECRET, with a secret from `shoal secret ls`");
    };
    let container = container(spec);
    container
        .env
        .retain(|entry| entry.split('=').next() != Some(variable));
    container
        .secrets
        .retain(|used| used.variable.as_deref() != Some(variable));
    container
        .secrets
        .push(SecretUse::as_variable(secret.to_owned(), variable.to_owned()));
    Ok(())
}

fn secret_env_rm(spec: &mut ServiceSpec, variable: &str) -> anyhow::Result<()> {
    remove_by(
        &mut container(spec).secrets,
        "secret variable",
        variable,
        |used| used.variable.as_deref().unwrap_or_default(),
    )
}

fn config_add(spec: &mut ServiceSpec, text: &str) -> anyhow::Result<()> {
    let (name, file) = parse_file_reference(text, |name| format!("/{name}"))?;
    let list = &mut spec.template.container.configs;
    if list.iter().any(|reference| reference.file.path == file.path) {
        bail!(
            "duplicate config target {}: each target must be unique",
            file.path
        );
    }
    list.push(ConfigUse {
        name,
        config: None,
        version: None,
        file,
    });
    Ok(())
}
