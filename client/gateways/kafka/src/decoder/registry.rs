//! Fetches Avro schemas from a registry with Confluent's API.

use crate::failure::Failure;
use anyhow::{Context, Result, ensure};
use reqwest::{StatusCode, Url};
use serde::Deserialize;
use std::collections::HashMap;
use std::time::Duration;
use tidemark_avro::MessageSchema;
use tokio::runtime::Handle;

const TIMEOUT: Duration = Duration::from_secs(10);
/// More are forgotten. Malformed messages can have any number of IDs.
const SCHEMAS_MAX: usize = 1_000;
/// How many other schemas one may refer to, directly or not.
const REFERENCES_MAX: usize = 100;
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The `error_code` of a registry that works, and has no schema with an ID.
const SCHEMA_NOT_FOUND: u32 = 40_403;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    schema: Option<String>,
    #[serde(rename = "schemaType")]
    kind: Option<String>,
    references: Vec<Reference>,
    error_code: u32,
}

#[derive(Deserialize)]
struct Reference {
    subject: String,
    version: u32,
}

/// A registry, and what it has said about each ID.
pub(crate) struct Registry {
    url: Url,
    client: reqwest::Client,
    runtime: Handle,
    schemas: HashMap<u32, Result<MessageSchema, String>>,
}

impl Registry {
    pub(super) fn new(url: &str, runtime: Handle) -> Result<Registry> {
        // The message must not repeat the URL, which may have a password.
        let url = Url::parse(url).context("--schema-registry is not a URL")?;
        ensure!(
            matches!(url.scheme(), "http" | "https"),
            "--schema-registry must start with http:// or https://"
        );
        Ok(Registry {
            url,
            client: reqwest::Client::builder().timeout(TIMEOUT).build()?,
            runtime,
            schemas: HashMap::new(),
        })
    }

    /// The schema with this ID, or why messages with it cannot be read. Fails if the registry does not tell.
    pub(super) fn schema(&mut self, id: u32) -> Result<&Result<MessageSchema, String>, Failure> {
        if !self.schemas.contains_key(&id) {
            let schema = self.runtime.block_on(self.fetch(id))?;
            if self.schemas.len() == SCHEMAS_MAX {
                self.schemas.clear();
            }
            self.schemas.insert(id, schema);
        }
        Ok(&self.schemas[&id])
    }

    async fn fetch(&self, id: u32) -> Result<Result<MessageSchema, String>, Failure> {
        let response = self.get(&["schemas", "ids", &id.to_string()]).await?;
        let (Some(schema), None | Some("AVRO")) = (&response.schema, response.kind.as_deref()) else {
            return Ok(Err(format!(
                "the registry has no Avro schema with the ID {id}; for Protobuf, use --schema"
            )));
        };
        // A schema must come after those that it refers to, and the latest mention of each is the deepest.
        let (mut pending, mut references) = (response.references, Vec::new());
        for _ in 0..REFERENCES_MAX {
            let Some(Reference { subject, version }) = pending.pop() else {
                break;
            };
            let found = self
                .get(&["subjects", &subject, "versions", &version.to_string()])
                .await?;
            references.retain(|known| Some(known) != found.schema.as_ref());
            references.extend(found.schema);
            pending.extend(found.references);
        }
        references.reverse();
        Ok(MessageSchema::new(schema, &references).map_err(|error| format!("schema {id} is not valid: {error}")))
    }

    /// A wrong URL or password must not send every message to the dead-letter topic, so it is a failure.
    async fn get(&self, path: &[&str]) -> Result<Response, Failure> {
        let mut url = self.url.clone();
        url.path_segments_mut()
            .map(|mut segments| _ = segments.pop_if_empty().extend(path))
            .ok();
        let failed =
            |cause: String| format!("cannot fetch a schema from the registry: {cause}; check --schema-registry");
        let broken = |error: reqwest::Error| {
            Failure::Transient(failed(format!("{:#}", anyhow::Error::from(error.without_url()))))
        };
        let (mut response, mut body) = (self.client.get(url).send().await.map_err(broken)?, Vec::new());
        while body.len() < RESPONSE_BYTES_MAX
            && let Some(chunk) = response.chunk().await.map_err(broken)?
        {
            body.extend_from_slice(&chunk);
        }
        match (response.status(), serde_json::from_slice::<Response>(&body)) {
            (StatusCode::OK, Ok(found)) if found.schema.is_some() => Ok(found),
            (StatusCode::NOT_FOUND, Ok(absent)) if absent.error_code == SCHEMA_NOT_FOUND => Ok(absent),
            (status, _) if status.is_client_error() => Err(Failure::Setup(failed(status.to_string()))),
            (status, _) => Err(Failure::Transient(failed(format!("{status}, without a schema")))),
        }
    }
}
