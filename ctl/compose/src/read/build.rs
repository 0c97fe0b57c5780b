//! Translates a service's `build:` section into `docker build` options. Paths are not checked here, because
//! `docker build` reports missing files clearly.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path as FilePath, PathBuf};

use super::{ModelReader, Section};
use crate::build::{BuildPlatform, ImageBuild, ImageSource};
use crate::source::SourceSpan;
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::{Map, Node};

/// Scalar keys and their `docker build` options.
const SCALAR_OPTIONS: &[(&str, &str)] = &[
    ("target", "--target"),
    ("network", "--network"),
    ("shm_size", "--shm-size"),
    ("provenance", "--provenance"),
    ("sbom", "--sbom"),
];
/// List keys and their `docker build` options, which are repeated for each item.
const LIST_OPTIONS: &[(&str, &str)] = &[
    ("cache_from", "--cache-from"),
    ("cache_to", "--cache-to"),
    ("entitlements", "--allow"),
    ("no_cache_filter", "--no-cache-filter"),
    ("ssh", "--ssh"),
    ("tags", "--tag"),
];

/// Environment variables that affect `docker` or its subprocesses, by exact name here and by prefix below.
const DOCKER_ENV_VARS: &[&str] = &[
    "PATH",
    "HOME",
    "USER",
    "TMPDIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
];
const DOCKER_ENV_PREFIXES: &[&str] = &["DOCKER_", "BUILDX_", "BUILDKIT_", "LD_", "SSH_", "SSL_", "XDG_"];

/// Reads a service's `build:` section. `root` is the whole file, for looking up secrets and other services.
pub(super) fn read(
    reader: &mut ModelReader<'_>,
    root: &Map,
    service: &Node,
    path: KeyPath<'_>,
) -> Option<ImageBuild> {
    let map = service.as_map()?;
    let entry = map.entry("build").filter(|entry| !entry.value.is_null())?;
    let section = &reader.as_section(&entry.value, path.key("build"))?;
    let tags = reader.texts(section, "tags");
    let names = ImageBuild {
        is_unnamed: false,
        span: entry.span,
        image: reader.text(&Section { map, path }, "image"),
        base_services: BTreeMap::new(),
        users: BTreeSet::new(),
        context: String::new(),
        inline_dockerfile: None,
        options: tags.iter().map(|tag| format!("--tag={tag}")).collect(),
        environment: BTreeMap::new(),
        platforms: Vec::new(),
    };
    // The other keys may need secrets and variables that only a build has. Without a build, they only show which
    // sections are equal, so their findings are dropped.
    let earlier = (reader.images == ImageSource::Deployed).then(|| std::mem::take(&mut *reader.findings));
    let build = with_inputs(reader, root, &Section { map, path }, section, names);
    if let Some(earlier) = earlier {
        *reader.findings = earlier;
    }
    Some(build)
}

/// Completes `names` with the context, the options and the platforms of the build in `section`.
fn with_inputs(
    reader: &mut ModelReader<'_>,
    root: &Map,
    service: &Section<'_, '_>,
    section: &Section<'_, '_>,
    names: ImageBuild,
) -> ImageBuild {
    for key in ["privileged", "isolation"] {
        if let Some(span) = section.key_span(key) {
            let message = "`docker build` has no such option; remove it";
            reader.error(span, section.path.key(key), message);
        }
    }
    let context = reader.text(section, "context").unwrap_or_else(|| ".".to_owned());
    let context = resolve_context(reader, &context);
    let inline_dockerfile = reader.text(section, "dockerfile_inline");
    let mut environment = BTreeMap::new();
    let mut bases = BTreeMap::new();
    let mut options = simple_options(reader, section);
    // Secrets claim their variables first, so that a build argument of the same name cannot overwrite one.
    let secrets = secrets(reader, root, section, &mut environment);
    options.extend(build_args(reader, section, names.span, &mut environment));
    options.extend(key_value_options(reader, root, section, &mut bases));
    options.extend(secrets);
    // Select the Dockerfile. A path is relative to the context, and `-` is standard input, for an inline one.
    match (reader.text(section, "dockerfile"), &inline_dockerfile) {
        (Some(_), Some(_)) => {
            let message = "dockerfile: and dockerfile_inline: are mutually exclusive";
            reader.error(names.span, section.path, message);
        }
        (Some(file), None) if is_remote(&context) => options.extend(["--file".to_owned(), file]),
        (Some(file), None) => {
            let file = FilePath::new(&context).join(file);
            options.extend(["--file".to_owned(), file.display().to_string()]);
        }
        (None, Some(_)) => options.extend(["--file".to_owned(), "-".to_owned()]),
        (None, None) => {}
    }
    let platforms = platforms(reader, service, section);
    ImageBuild {
        base_services: bases,
        context,
        inline_dockerfile,
        options,
        environment,
        platforms,
        ..names
    }
}

/// Returns the target platforms. They come from `build.platforms`, or else from
/// the service's `platform:`. If both are set, the list must contain the service's platform.
fn platforms(
    reader: &mut ModelReader<'_>,
    service: &Section<'_, '_>,
    section: &Section<'_, '_>,
) -> Vec<BuildPlatform> {
    let parse = |name: &str| {
        super::service::parse_platform(name).map(|platform| BuildPlatform {
            name: name.to_owned(),
            platform,
        })
    };
    let platforms = reader.parse_texts(section, "platforms", |_, name| parse(name));
    let Some(name) = reader.spanned_text(service, "platform") else {
        return platforms;
    };
    // An invalid `platform:` is reported when the service itself is read.
    let Ok(required) = parse(&name.value) else {
        return platforms;
    };
    if platforms.iter().any(|built| built.platform == required.platform) {
        return platforms;
    }
    if platforms.is_empty() {
        return vec![required];
    }
    let message = format!(
        "the service requires platform {0}, but the image is not built for it; add {0} to build.platforms",
        name.value
    );
    reader.error(name.span, service.path.key("platform"), message);
    platforms
}

/// Returns the options for the scalar, list and boolean keys that map directly to a `docker build` option.
fn simple_options(reader: &mut ModelReader<'_>, section: &Section<'_, '_>) -> Vec<String> {
    let mut out = Vec::new();
    for (key, option) in SCALAR_OPTIONS {
        if let Some(value) = reader.text(section, key) {
            out.push(format!("{option}={value}"));
        }
    }
    for (key, option) in LIST_OPTIONS {
        for value in reader.texts(section, key) {
            out.push(format!("{option}={value}"));
        }
    }
    for (key, option) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
        if reader.is_true(section, key) {
            out.push(option.to_owned());
        }
    }
    out
}

/// Returns the `--build-arg` options.
///
/// Values are passed through `environment`, because build arguments are often passwords and other local users
/// can see a process's command line. A value goes on the command line only if its name would affect `docker`
/// or is already in use with another value.
fn build_args(
    reader: &mut ModelReader<'_>,
    section: &Section<'_, '_>,
    span: SourceSpan,
    environment: &mut BTreeMap<String, String>,
) -> Vec<String> {
    let mut out = Vec::new();
    let args = reader.section_or_empty(section, "args");
    for entry in &args.map.entries {
        let name = &entry.key;
        let value = match entry.value.as_scalar() {
            Some(scalar) => Some(scalar.text.clone()),
            None => reader.variable(span, name),
        };
        // Without a value, the Dockerfile's default applies.
        let Some(value) = value else { continue };
        let has_other_value = environment.get(name).is_some_and(|existing| *existing != value);
        if has_other_value || affects_docker(name) {
            out.push(format!("--build-arg={name}={value}"));
        } else {
            out.push(format!("--build-arg={name}"));
            environment.insert(name.clone(), value);
        }
    }
    out
}

/// Returns whether setting this environment variable could affect `docker` or its subprocesses.
fn affects_docker(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    DOCKER_ENV_VARS.contains(&name.as_str())
        || DOCKER_ENV_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the options for labels, additional contexts, extra hosts and ulimits. `bases` receives the
/// services that must be built first, by context name.
fn key_value_options(
    reader: &mut ModelReader<'_>,
    root: &Map,
    section: &Section<'_, '_>,
    bases: &mut BTreeMap<String, String>,
) -> Vec<String> {
    let mut out = Vec::new();
    for (name, value) in reader.text_map(section, "labels") {
        out.push(format!("--label={name}={value}"));
    }
    out.extend(contexts(reader, root, section, bases));
    for (name, address) in super::service::hosts(reader, section) {
        out.push(format!("--add-host={name}:{address}"));
    }
    for limit in super::service::ulimits(reader, section) {
        out.push(format!("--ulimit={}={}:{}", limit.name, limit.soft, limit.hard));
    }
    out
}

/// Returns the options for `additional_contexts:`. A context is a directory, a URL, or `service:NAME` for
/// another service's image. If that service is also built, it is added to `bases` instead, because it must be
/// built first.
fn contexts(
    reader: &mut ModelReader<'_>,
    root: &Map,
    section: &Section<'_, '_>,
    bases: &mut BTreeMap<String, String>,
) -> Vec<String> {
    let mut out = Vec::new();
    let contexts = reader.section_or_empty(section, "additional_contexts");
    let services = root.get("services").and_then(Node::as_map);
    for entry in &contexts.map.entries {
        let (name, path) = (&entry.key, contexts.path.key(&entry.key));
        let Some(value) = reader.value(&entry.value, path, |text| Ok::<_, !>(text.to_owned())) else {
            continue;
        };
        let Some(service) = value.value.strip_prefix("service:") else {
            out.push(format!(
                "--build-context={name}={}",
                resolve_context(reader, &value.value)
            ));
            continue;
        };
        let body = services
            .and_then(|services| services.get(service))
            .and_then(Node::as_map);
        let service_field = |key: &str| body.and_then(|body| body.get(key)).filter(|node| !node.is_null());
        if service_field("build").is_some() {
            bases.insert(name.clone(), service.to_owned());
        } else if let Some(image) = service_field("image").and_then(Node::as_scalar) {
            out.push(format!("--build-context={name}=docker-image://{}", image.text));
        } else {
            let message = format!("service {service} does not exist or has no image");
            reader.error(value.span, path, message);
        }
    }
    out
}

/// Returns the `--secret` options. They refer to a file path or a variable name and never contain the value.
/// The values of those variables are added to `environment`.
fn secrets(
    reader: &mut ModelReader<'_>,
    root: &Map,
    section: &Section<'_, '_>,
    environment: &mut BTreeMap<String, String>,
) -> Vec<String> {
    let declared = root.get("secrets").and_then(Node::as_map);
    let mut out = Vec::new();
    let Some((node, path)) = section.get("secrets") else {
        return out;
    };
    for item in reader.items(node, path) {
        let text = |key: &str| {
            item.as_map()
                .and_then(|map| map.get(key))
                .and_then(Node::as_scalar)
        };
        let Some(source) = item.as_scalar().or_else(|| text("source")) else {
            reader.type_error(item, path, "the name of a secret");
            continue;
        };
        let id = text("target").unwrap_or(source).text.clone();
        let body = declared
            .and_then(|secrets| secrets.get(&source.text))
            .and_then(Node::as_map);
        let secret_field = |key: &str| body.and_then(|body| body.get(key)).and_then(Node::as_scalar);
        if let Some(file) = secret_field("file") {
            let full_path = reader.resolve_path(&file.text);
            out.push(format!("--secret=id={id},src={}", full_path.display()));
        } else if let Some(name) = secret_field("environment") {
            if let Some(value) = reader.variable(item.span, &name.text) {
                environment.insert(name.text.clone(), value);
            }
            out.push(format!("--secret=id={id},env={}", name.text));
        } else {
            let message = format!(
                "cannot pass secret {} to the build; declare it under secrets: with file: or environment:",
                source.text
            );
            reader.error(item.span, path, message);
        }
    }
    out
}

/// Resolves a build context path against the project directory. URLs are returned unchanged.
fn resolve_context(reader: &ModelReader<'_>, text: &str) -> String {
    if is_remote(text) {
        return text.to_owned();
    }
    // Collecting the components removes redundant `.` segments.
    let full: PathBuf = reader.resolve_path(text).components().collect();
    if full.as_os_str().is_empty() {
        ".".to_owned()
    } else {
        full.display().to_string()
    }
}

fn is_remote(text: &str) -> bool {
    text.contains("://") || text.starts_with("git@")
}
