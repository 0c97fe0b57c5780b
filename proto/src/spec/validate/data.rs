//! Validates a service's data marks against its mounts.

use std::path::Path;

use crate::object::service::{ServiceSettings, ServiceSpec};
use crate::spec::container::{ContainerSpec, MountKind};
use crate::spec::data::{DataMark, DataScope};

/// The maximum number of marks of a service.
const MARKS_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DataMarkError {
    #[error("x-shoal.data has {0} paths: the maximum is {MARKS_MAX}")]
    TooMany(usize),
    #[error("x-shoal.data: {0:?} is not an absolute path: write the path in the container, such as /cache")]
    Relative(String),
    #[error("x-shoal.data has {0} twice: keep one")]
    Duplicate(String),
    #[error(
        "x-shoal.data: {0} cannot be scratch, because it is not an anonymous volume: remove the mark or the mount"
    )]
    NotAnonymous(String),
    #[error(
        "x-shoal.data: {0} cannot be {1}, because no host path is mounted there: write the mount's path in the container"
    )]
    NoHostPath(String, DataScope),
}

/// Returns the first problem of the spec's marks.
pub fn validate(spec: &ServiceSpec) -> Result<(), DataMarkError> {
    let marks = &spec.settings.data;
    if marks.len() > MARKS_MAX {
        return Err(DataMarkError::TooMany(marks.len()));
    }
    for (index, mark) in marks.iter().enumerate() {
        let path = Path::new(&mark.path);
        if !mark.path.starts_with('/') {
            return Err(DataMarkError::Relative(mark.path.clone()));
        }
        if marks[..index]
            .iter()
            .any(|earlier| Path::new(&earlier.path) == path)
        {
            return Err(DataMarkError::Duplicate(mark.path.clone()));
        }
        check_mount(mark, &spec.template.container)?;
    }
    Ok(())
}

/// Removes the marks of `before` that no longer fit the mounts. A rollback or a client of the Docker API can change
/// the mounts alone, and a mark that is left over must not fail every later update.
pub fn drop_outdated(spec: &mut ServiceSpec, before: &ServiceSettings) {
    let container = &spec.template.container;
    (spec.settings.data).retain(|mark| !before.data.contains(mark) || check_mount(mark, container).is_ok());
}

fn check_mount(DataMark { path, scope }: &DataMark, container: &ContainerSpec) -> Result<(), DataMarkError> {
    let mut mounts = container.mounts.iter();
    let mount = mounts.find(|mount| Path::new(&mount.destination) == Path::new(path));
    match (scope, mount.map(|mount| &mount.kind)) {
        // Without a mount, the path can be a `VOLUME` of the image.
        (DataScope::Scratch, None)
        | (DataScope::PerNode | DataScope::Shared, Some(MountKind::Bind { .. })) => Ok(()),
        (DataScope::Scratch, Some(MountKind::Volume { name, .. })) if name.is_empty() => Ok(()),
        (DataScope::Scratch, Some(_)) => Err(DataMarkError::NotAnonymous(path.clone())),
        (DataScope::PerNode | DataScope::Shared, _) => Err(DataMarkError::NoHostPath(path.clone(), *scope)),
    }
}

#[cfg(test)]
mod tests {
    use super::{DataMark, MARKS_MAX, MountKind, ServiceSpec, drop_outdated, validate};
    use crate::spec::container::Mount;

    /// Returns a service with marks such as `/a=scratch`, and a mount of each kind.
    fn marked(marks: &str) -> ServiceSpec {
        let mut spec = ServiceSpec {
            name: "db".to_owned(),
            settings: Default::default(),
            template: Default::default(),
        };
        let bind = MountKind::Bind {
            source: "/srv".to_owned(),
            propagation: String::new(),
            create: false,
            recursion: Default::default(),
        };
        for (path, kind) in [
            ("/bind", bind),
            ("/named", MountKind::volume("a")),
            ("/anonymous", MountKind::volume("")),
        ] {
            spec.template.container.mounts.push(Mount {
                destination: path.to_owned(),
                read_only: false,
                kind,
            });
        }
        for (path, scope) in marks.split_whitespace().filter_map(|mark| mark.split_once('=')) {
            spec.settings.data.push(DataMark {
                path: path.to_owned(),
                scope: scope.parse().unwrap(),
            });
        }
        spec
    }

    #[test]
    fn a_mark_must_fit_its_mount() {
        assert_eq!(
            validate(&marked("/bind/=shared /anonymous=scratch /image=scratch")),
            Ok(())
        );
        for (marks, expected) in [
            ("/bind=scratch", "not an anonymous volume"),
            ("/named=scratch", "not an anonymous volume"),
            ("/named=shared", "no host path"),
            ("/srv=per-node", "no host path"),
            ("cache=scratch", "not an absolute path"),
            ("/bind=shared /bind/=per-node", "twice"),
            (&"/a=scratch ".repeat(MARKS_MAX + 1), "the maximum is"),
        ] {
            let error = validate(&marked(marks)).unwrap_err().to_string();
            assert!(error.contains(expected), "{marks}: {error}");
        }
    }

    #[test]
    fn only_an_earlier_mark_goes_with_its_mount() {
        let before = marked("/bind=shared /gone=shared").settings;
        let mut spec = marked("/bind=shared /gone=shared /typo=shared");
        drop_outdated(&mut spec, &before);
        assert_eq!(spec, marked("/bind=shared /typo=shared"));
    }
}
