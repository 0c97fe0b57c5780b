//! Counts the registry lookups of the commands that read a Compose file.

use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::service::{Platform, Revision, TaskTemplate};
use tempfile::TempDir;

use super::backup::assert_exit;
use super::builds::{project, submitted_images};
use super::responses::service_detail;
use super::*;

const API: &str = "api: {image: 'api:2'}";

fn digest(letter: &str) -> String {
    format!("sha256:{}", letter.repeat(64))
}

/// A cluster in which `shop_api` runs `api:2` at the digest `a…`, and every tag resolves to `b…` without platforms.
#[derive(Clone, Copy, Default)]
struct MockCluster {
    always_resolves: bool,
    /// Whether `shop_api` was deployed with `platform:`.
    has_explicit_platform: bool,
}

impl MockCluster {
    fn service(self) -> Vec<u8> {
        let mut detail =
            wire::ServiceDetail::decode(service_detail(|_| {}).as_slice()).expect("the detail is valid");
        let stored = detail.revision.take().expect("the detail has a revision");
        let mut revision = Revision::try_from(stored).expect("the revision is valid");
        let mut template = TaskTemplate::clone(&revision.template);
        template.container.image_digest = Some(digest("a"));
        if self.has_explicit_platform {
            template.placement.platforms_explicit = true;
            template.placement.platforms = vec![Platform {
                os: "linux".to_owned(),
                arch: "arm64".to_owned(),
            }];
        }
        revision.template = template.into();
        detail.revision = Some(wire::Revision::from(&revision));
        detail.encode_to_vec()
    }

    fn status(self) -> Vec<u8> {
        let spec = ClusterSpec {
            always_resolve_images: self.always_resolves,
            ..ClusterSpec::default()
        };
        let status = wire::ClusterStatus {
            level: shoal_proto::level::CURRENT.into(),
            spec: Some((&spec).into()),
            ..wire::ClusterStatus::default()
        };
        status.encode_to_vec()
    }

    /// Runs a command that must succeed, and returns the number of its lookups.
    async fn count_lookups(self, file: &str, args: &str) -> (TempDir, usize) {
        let lookups = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&lookups);
        let (folder, child) = start_in(project(file), args, move |method| match method {
            "ResolveImage" => {
                counter.fetch_add(1, Ordering::Relaxed);
                let resolved = wire::ResolvedImage {
                    digest: digest("b"),
                    ..wire::ResolvedImage::default()
                };
                Ok(resolved.encode_to_vec())
            }
            "DeployStack" => Ok(deployed_network()),
            "GetClusterStatus" => Ok(self.status()),
            "GetStack" => Ok(stack(&[revision(2, 2)])),
            "ListServices" => Ok(services()),
            "GetService" => Ok(self.service()),
            _ => Ok(Vec::new()),
        });
        assert_exit(&wait_for_exit(child).await, 0, "");
        (folder, lookups.load(Ordering::Relaxed))
    }
}

#[tokio::test]
async fn all_spellings_of_a_tag_share_one_lookup_and_a_digest_needs_none() {
    let file = format!(
        "api: {{image: nginx}}, b: {{image: nginx}}, c: {{image: 'docker.io/library/nginx:latest'}}, \
         d: {{image: 'nginx@{}'}}, e: {{image: r.example/nginx}}",
        digest("a")
    );
    for args in [
        "deploy --detach",
        "deploy --dry-run",
        "stack diff",
        "stack config --lock-image-digests -c compose.yaml",
    ] {
        let (_, lookups) = MockCluster::default().count_lookups(&file, args).await;
        assert_eq!(lookups, 2, "{args}");
    }
}

#[tokio::test]
async fn an_unchanged_image_is_looked_up_only_to_follow_its_tag_or_to_warn_in_a_deploy() {
    for (always_resolves, args, expected_lookups, expected_digest) in [
        (true, "deploy --detach", 1, "b"),
        (true, "stack diff", 1, "b"),
        (true, "deploy --detach --resolve-image changed", 0, "a"),
        (false, "deploy --detach", 1, "a"),
        (false, "stack diff", 0, "a"),
    ] {
        let cluster = MockCluster {
            always_resolves,
            ..MockCluster::default()
        };
        let (folder, lookups) = cluster.count_lookups(API, args).await;
        assert_eq!(lookups, expected_lookups, "{always_resolves}: {args}");
        let images = submitted_images(&folder);
        assert!(
            images[0].ends_with(&digest(expected_digest)),
            "{args}: {images:?}"
        );
    }
}

#[tokio::test]
async fn a_kept_digest_is_looked_up_when_the_file_drops_its_platform() {
    let cluster = MockCluster {
        has_explicit_platform: true,
        ..MockCluster::default()
    };
    for (file, expected) in [("api: {image: 'api:2', platform: linux/arm64}", 0), (API, 1)] {
        let args = "deploy --detach --resolve-image changed";
        assert_eq!(cluster.count_lookups(file, args).await.1, expected, "{file}");
    }
}
