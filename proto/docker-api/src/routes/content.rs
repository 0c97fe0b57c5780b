//! The Docker API's `/secrets` and `/configs` routes, translated to gRPC calls. Shoal stores several versions
//! of a secret or config, and Docker sees only the current one.

use data_encoding::BASE64;
use http::StatusCode;
use serde_json::{Value, json};
use shoal_proto::digest::Digest;
use shoal_proto::object::config::Config;
use shoal_proto::object::content::{Content, ContentForm, ContentVersion};
use shoal_proto::object::secret::Secret;
use shoal_proto::object::{Meta, stack};
use shoal_proto::wire;

use super::{HIDDEN, SwarmObject, stack_of};
use crate::cluster::{Cluster, get_request, list_request, remove_request, request_id, rpc};
use crate::filters::Filters;
use crate::json::{StringMap, json_objects, parse_supported};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, Response};
use crate::spec::RequestedSpec;

const TEMPLATE_DRIVER: &str = "golang";
const UPLOAD_CHUNK_BYTES: usize = 64 << 10;

json_objects! {
    struct ContentSpec {
        "Name" name: String,
        "Labels" labels: Option<StringMap>,
        /// The content, in base64.
        "Data" data: String,
        "Templating" templating: Templating,
    }

    /// Swarm's only driver has no options, so they are ignored.
    struct Templating {
        "Name" name: String,
    }
}

/// Selects secrets or configs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContentKind {
    Secret,
    Config,
}

/// A secret or a config.
struct StoredContent {
    id: String,
    meta: Meta,
    name: String,
    labels: StringMap,
    current: Option<ContentVersion>,
    /// Empty for a secret.
    data: Vec<u8>,
}

impl StoredContent {
    fn new<I: ToString>(mut content: Content<I>, data: Vec<u8>) -> Self {
        Self {
            id: content.id.to_string(),
            meta: content.meta,
            name: content.name,
            labels: content.labels,
            current: content.versions.pop(),
            data,
        }
    }

    async fn fetch(cluster: &Cluster, kind: ContentKind, name_or_id: &str) -> ApiResult<Self> {
        let request = get_request(name_or_id);
        if kind == ContentKind::Secret {
            let secret = Secret::try_from(rpc!(cluster, get_secret, request)?)?;
            return Ok(Self::new(secret, Vec::new()));
        }
        let detail = rpc!(cluster, get_config, request)?;
        let data = if detail.hidden { HIDDEN.into() } else { detail.data };
        Ok(Self::new(
            Config::try_from(detail.config.unwrap_or_default())?,
            data,
        ))
    }

    fn is_template(&self) -> bool {
        self.current
            .as_ref()
            .is_some_and(|version| version.form.is_template())
    }

    fn into_json(self) -> SwarmObject<Value> {
        let mut spec = ContentSpec::default();
        if self.is_template() {
            spec.templating.name = TEMPLATE_DRIVER.to_owned();
        }
        spec.name = self.name;
        spec.labels = Some(self.labels);
        spec.data = BASE64.encode(&self.data);
        SwarmObject::new(self.id, &self.meta, json!({"Spec": spec}))
    }
}

impl ContentSpec {
    fn decode_data(&self) -> ApiResult<Vec<u8>> {
        let data = BASE64.decode(self.data.as_bytes());
        data.map_err(|error| ApiError::bad_request(format!("Data is not base64: {error}")))
    }

    fn is_template(&self) -> ApiResult<bool> {
        match self.templating.name.as_str() {
            "" => Ok(false),
            TEMPLATE_DRIVER => Ok(true),
            other => Err(ApiError::bad_request(format!(
                "invalid templating driver {other:?}: Shoal supports {TEMPLATE_DRIVER}"
            ))),
        }
    }
}

pub(super) async fn list(cluster: &Cluster, request: &ApiRequest, kind: ContentKind) -> ApiResult<Response> {
    let filters = Filters::parse(&request.query, &["id", "name", "names", "label"])?;
    let query = list_request(filters.to_grpc(&[("id", "id"), ("name", "name"), ("label", "label")]));
    let mut contents = Vec::new();
    if kind == ContentKind::Secret {
        for secret in rpc!(cluster, list_secrets, query)?.secrets {
            contents.push(StoredContent::new(Secret::try_from(secret)?, Vec::new()));
        }
    } else {
        // Swarm's list includes the data, which gRPC returns only for one config at a time.
        for config in rpc!(cluster, list_configs, query)?.configs {
            match StoredContent::fetch(cluster, kind, &config.id).await {
                Err(error) if error.status == StatusCode::NOT_FOUND => {}
                fetched => contents.push(fetched?),
            }
        }
    }
    contents.retain(|content| filters.allows("names", &content.name));
    let contents: Vec<_> = contents.into_iter().map(StoredContent::into_json).collect();
    Ok(response::json(&contents))
}

pub(super) async fn inspect(cluster: &Cluster, kind: ContentKind, name_or_id: &str) -> ApiResult<Response> {
    let content = StoredContent::fetch(cluster, kind, name_or_id).await?;
    Ok(response::json(&content.into_json()))
}

/// Parses the spec of a secret or config, and returns it with its data.
pub fn content_from_json(body: &[u8]) -> ApiResult<(stack::ContentSpec, Vec<u8>)> {
    let json: ContentSpec = parse_supported(body, &["Driver"])?;
    let form = if json.is_template()? {
        ContentForm::Template
    } else {
        ContentForm::Plain
    };
    let data = json.decode_data()?;
    let spec = stack::ContentSpec {
        name: json.name,
        labels: json.labels.unwrap_or_default(),
        digest: Digest::of(&data),
        form,
    };
    Ok((spec, data))
}

pub(super) async fn create(
    cluster: &Cluster,
    request: &ApiRequest,
    kind: ContentKind,
) -> ApiResult<Response> {
    let (spec, data) = content_from_json(&request.body)?;
    // Upload the data first. The new object refers to it by digest.
    let chunks = data.chunks(UPLOAD_CHUNK_BYTES).map(|chunk| wire::BlobChunk {
        bytes: chunk.to_vec(),
    });
    let chunks: Vec<wire::BlobChunk> = chunks.collect();
    rpc!(cluster, upload_blob, futures::stream::iter(chunks))?;
    let creation = wire::CreateContentRequest {
        request_id: request_id(),
        stack: stack_of(&spec.labels),
        content: Some((&spec).into()),
    };
    let created = match kind {
        ContentKind::Secret => rpc!(cluster, create_secret, creation)?,
        ContentKind::Config => rpc!(cluster, create_config, creation)?,
    };
    Ok(response::json_with_status(
        StatusCode::CREATED,
        &json!({"ID": created.id}),
    ))
}

/// As in Swarm, only the labels can change. `docker stack deploy` sends the unchanged data along with them.
pub(super) async fn update(
    cluster: &Cluster,
    request: &ApiRequest,
    kind: ContentKind,
    name_or_id: &str,
) -> ApiResult<Response> {
    let spec: ContentSpec = request.json(&["Driver"])?;
    let stored = StoredContent::fetch(cluster, kind, name_or_id).await?;
    request.check_object_version(&stored.name, stored.meta.version)?;
    let stored_digest = stored.current.as_ref().map(|version| version.digest);
    let has_same_data = spec.data.is_empty() || stored_digest == Some(Digest::of(&spec.decode_data()?));
    if spec.name != stored.name || !has_same_data || spec.is_template()? != stored.is_template() {
        return Err(ApiError::bad_request(
            "only updates to Labels are allowed: use a new name, or `shoal stack deploy`, which can change the content",
        ));
    }
    let relabel = wire::RelabelRequest {
        request_id: request_id(),
        r#ref: stored.id,
        version: stored.meta.version,
        labels: spec.labels.unwrap_or_default(),
    };
    match kind {
        ContentKind::Secret => rpc!(cluster, relabel_secret, relabel)?,
        ContentKind::Config => rpc!(cluster, relabel_config, relabel)?,
    };
    Ok(response::empty(StatusCode::OK))
}

pub(super) async fn remove(cluster: &Cluster, kind: ContentKind, name_or_id: &str) -> ApiResult<Response> {
    match kind {
        ContentKind::Secret => rpc!(cluster, remove_secret, remove_request(name_or_id))?,
        ContentKind::Config => rpc!(cluster, remove_config, remove_request(name_or_id))?,
    };
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Adds a warning for each `SecretID` or `ConfigID` that does not belong to the name beside it. Swarm selects by id,
/// and Shoal by name.
pub(super) async fn warn_about_ignored_ids(cluster: &Cluster, requested: &mut RequestedSpec) {
    for (kind, field, references) in [
        (ContentKind::Secret, "SecretID", &requested.secret_ids),
        (ContentKind::Config, "ConfigID", &requested.config_ids),
    ] {
        for (name, id) in references {
            // The write itself reports an unknown name or an unreachable leader.
            let Ok(stored) = StoredContent::fetch(cluster, kind, name).await else {
                return;
            };
            if !id.is_empty() && stored.id != *id {
                requested.warnings.push(format!(
                    "{field} {id:?} has no effect: Shoal selects by name, and {name:?} has the id {}",
                    stored.id
                ));
            }
        }
    }
}
