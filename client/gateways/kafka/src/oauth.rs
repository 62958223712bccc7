//! Tokens for SASL OAUTHBEARER, by OAuth's client credentials grant: with a secret, or with Azure's workload identity.
//!
//! librdkafka's own OAuth client needs libcurl and lacks workload identity, so its properties are taken out of the
//! configuration. They return as `sasl.oauthbearer.config`, which librdkafka hands to the callback of every client and
//! never logs. It calls back after 80% of a token's lifetime, and 10 seconds after a failure.

use anyhow::{Context, Result, anyhow, bail, ensure};
use parking_lot::Mutex;
use rdkafka::ClientConfig;
use rdkafka::client::OAuthToken;
use rdkafka::consumer::{BaseConsumer, ConsumerContext};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

const CONFIG: &str = "sasl.oauthbearer.config";
/// The poll loop waits for a request.
const TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The lifetime that is assumed for a token whose issuer does not state a lifetime.
const LIFETIME_DEFAULT_SECONDS: u32 = 300;
const ASSERTION_TYPE: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";

/// The last token of the source and of the dead-letter topic. Each partition can need a client at the start of a run.
static TOKENS: Mutex<BTreeMap<String, Token>> = Mutex::new(BTreeMap::new());

#[derive(Serialize, Deserialize)]
struct Grant {
    url: String,
    client_id: String,
    scope: Option<String>,
    proof: Proof,
}

#[derive(Serialize, Deserialize)]
enum Proof {
    Secret(String),
    /// Read for each request, because Kubernetes rotates it.
    AssertionFile(String),
}

#[derive(Clone)]
struct Token {
    value: String,
    issued_ms: i64,
    expires_ms: i64,
}

/// Gives a new consumer its first token, without which it does not connect. The callback is served only by a poll, and
/// comes before all other events.
pub(crate) fn start<C: ConsumerContext>(config: &ClientConfig, consumer: &BaseConsumer<C>) {
    if is_used(config) {
        drop(consumer.poll(Duration::ZERO));
    }
}

fn is_used(config: &ClientConfig) -> bool {
    let mechanisms = ["sasl.mechanism", "sasl.mechanisms"].map(|key| config.get(key));
    mechanisms.contains(&Some("OAUTHBEARER"))
}

/// Checks and replaces the OAuth properties. `variable` reads the environment.
pub(crate) fn configure(config: &mut ClientConfig, variable: impl Fn(&str) -> Option<String>) -> Result<()> {
    let keys = ["method", "token.endpoint.url", "client.id", "client.secret", "scope"];
    let values = keys.map(|key| {
        let key = format!("sasl.oauthbearer.{key}");
        let value = config.get(&key).map(str::to_owned);
        config.remove(&key);
        value
    });
    if !is_used(config) {
        let is_unused = values.iter().all(Option::is_none);
        ensure!(is_unused, "the OAuth properties need sasl.mechanism=OAUTHBEARER");
        return Ok(());
    }
    ensure!(config.get(CONFIG).is_none(), "tidemark-kafka sets {CONFIG}; remove it");
    let [_, url, client_id, secret, scope] = values;
    let scope = scope.or_else(|| event_hubs_scope(config.get("bootstrap.servers")?));
    let grant = match (url, client_id, secret) {
        (Some(url), Some(client_id), Some(secret)) => Grant {
            url,
            client_id,
            scope,
            proof: Proof::Secret(secret),
        },
        (None, client_id, None) => workload_identity(client_id, scope, variable)?,
        _ => bail!("set all of sasl.oauthbearer.token.endpoint.url, .client.id and .client.secret"),
    };
    ensure!(
        reqwest::Url::parse(&grant.url).is_ok_and(|url| matches!(url.scheme(), "http" | "https")),
        "the token endpoint must be a URL that starts with https:// or http://"
    );
    config.set(CONFIG, serde_json::to_string(&grant)?);
    Ok(())
}

fn event_hubs_scope(brokers: &str) -> Option<String> {
    let host = brokers.split([',', ':']).next()?;
    host.contains(".servicebus.")
        .then(|| format!("https://{host}/.default"))
}

fn workload_identity(
    client_id: Option<String>,
    scope: Option<String>,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Grant> {
    let required = |name| {
        variable(name).with_context(|| {
            format!(
                "OAUTHBEARER needs a client secret or Azure's workload identity; set {name}, or the properties \
                 sasl.oauthbearer.token.endpoint.url, .client.id and .client.secret"
            )
        })
    };
    let proof = Proof::AssertionFile(required("AZURE_FEDERATED_TOKEN_FILE")?);
    let authority = variable("AZURE_AUTHORITY_HOST").unwrap_or_else(|| "https://login.microsoftonline.com".to_owned());
    let (authority, tenant) = (authority.trim_end_matches('/'), required("AZURE_TENANT_ID")?);
    Ok(Grant {
        url: format!("{authority}/{tenant}/oauth2/v2.0/token"),
        client_id: client_id.map_or_else(|| required("AZURE_CLIENT_ID"), Ok)?,
        scope: Some(scope.context("the brokers are not those of Event Hubs, so set sasl.oauthbearer.scope")?),
        proof,
    })
}

/// The callback of librdkafka. Blocks. It logs a failure itself, because a client that is not polled again would not.
pub(crate) fn token(config: Option<&str>) -> Result<OAuthToken, Box<dyn std::error::Error>> {
    cached(config.unwrap_or_default()).map_err(|error| {
        tracing::warn!("cannot get an OAuth token for Kafka: {error:#}");
        "the issuer has given none".into()
    })
}

fn cached(config: &str) -> Result<OAuthToken> {
    let grant: Grant = serde_json::from_str(config).map_err(|_| anyhow!("{CONFIG} is not valid"))?;
    let now_ms = jiff::Timestamp::now().as_millisecond();
    let known = TOKENS.lock().get(config).cloned();
    let token = match known {
        Some(token) if now_ms < token.issued_ms.midpoint(token.expires_ms) => token,
        _ => {
            // The caller may be a thread of librdkafka or one of a runtime, which cannot block on another.
            let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
            let fetch = || runtime()?.block_on(grant.fetch(now_ms));
            let fetched = std::thread::scope(|scope| scope.spawn(fetch).join());
            let token = fetched.map_err(|_| anyhow!("the request has panicked"))??;
            TOKENS.lock().insert(config.to_owned(), token.clone());
            token
        }
    };
    Ok(OAuthToken {
        token: token.value,
        principal_name: grant.client_id,
        lifetime_ms: token.expires_ms,
    })
}

impl Grant {
    fn request(&self) -> Result<reqwest::RequestBuilder> {
        // A redirect would pass the assertion on.
        let client = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
        let mut request = client.timeout(TIMEOUT).build()?.post(&self.url);
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "client_credentials");
        form.extend_pairs(self.scope.iter().map(|scope| ("scope", scope)));
        match &self.proof {
            Proof::Secret(secret) => request = request.basic_auth(&self.client_id, Some(secret)),
            Proof::AssertionFile(path) => {
                let assertion = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
                form.append_pair("client_id", &self.client_id)
                    .append_pair("client_assertion_type", ASSERTION_TYPE)
                    .append_pair("client_assertion", assertion.trim());
            }
        }
        let request = request.header(reqwest::header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        Ok(request.body(form.finish()))
    }

    async fn fetch(&self, issued_ms: i64) -> Result<Token> {
        let mut response = self.request()?.send().await.map_err(reqwest::Error::without_url)?;
        let mut body = Vec::new();
        while body.len() < RESPONSE_BYTES_MAX
            && let Some(chunk) = response.chunk().await.map_err(reqwest::Error::without_url)?
        {
            body.extend_from_slice(&chunk);
        }
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = |field: &str| body[field].as_str().unwrap_or_default();
        ensure!(
            response.status().is_success() && !text("access_token").is_empty(),
            "the issuer has answered {} {} {}; check the client's ID, credential and scope",
            response.status(),
            text("error"),
            text("error_description").lines().next().unwrap_or_default()
        );
        // Some issuers send the number as a string.
        let seconds = body["expires_in"].to_string().trim_matches('"').parse();
        Ok(Token {
            value: text("access_token").to_owned(),
            issued_ms,
            expires_ms: issued_ms + i64::from(seconds.unwrap_or(LIFETIME_DEFAULT_SECONDS)) * 1_000,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configured(properties: &str, variables: &[&str]) -> Result<Grant> {
        let mut config = ClientConfig::new();
        config.set("sasl.mechanism", "OAUTHBEARER");
        config.set("bootstrap.servers", "plant.servicebus.windows.net:9093");
        for (key, value) in properties.split(' ').filter_map(|property| property.split_once('=')) {
            config.set(key, value);
        }
        configure(&mut config, |name| {
            variables.contains(&name).then(|| name.to_lowercase())
        })?;
        config.create_native_config()?;
        Ok(serde_json::from_str(config.get(CONFIG).unwrap())?)
    }

    const IDENTITY: [&str; 3] = ["AZURE_FEDERATED_TOKEN_FILE", "AZURE_TENANT_ID", "AZURE_CLIENT_ID"];

    #[test]
    fn event_hubs_needs_only_the_variables_of_the_pod() {
        let grant = configured("", &IDENTITY).unwrap();
        assert_eq!(
            grant.url,
            "https://login.microsoftonline.com/azure_tenant_id/oauth2/v2.0/token"
        );
        assert_eq!(grant.scope.unwrap(), "https://plant.servicebus.windows.net/.default");
    }

    #[test]
    fn what_is_missing_is_named() {
        for (properties, variables, part) in [
            ("", &IDENTITY[..2], "AZURE_CLIENT_ID"),
            ("bootstrap.servers=kafka:9093", &IDENTITY, "sasl.oauthbearer.scope"),
            ("sasl.oauthbearer.client.secret=s", &IDENTITY, "endpoint.url"),
            ("sasl.mechanism=PLAIN sasl.oauthbearer.scope=s", &[], "OAUTHBEARER"),
        ] {
            let error = configured(properties, variables).err().unwrap().to_string();
            assert!(error.contains(part), "{error}");
        }
    }
}
