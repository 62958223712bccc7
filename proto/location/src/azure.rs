//! Turns the `AZURE_*` variables into the settings of a Blob Storage client.

use crate::OpenError;
use object_store::ClientConfigKey;
use object_store::azure::{AzureConfigKey as Key, MicrosoftAzureBuilder};
use std::collections::BTreeMap;
use url::Url;

const CONNECTION_STRING: &str = "AZURE_STORAGE_CONNECTION_STRING";
/// The keys of a connection string. Those after the first seven concern other services.
const CONNECTION_KEYS: [&str; 14] = [
    "AccountName",
    "AccountKey",
    "SharedAccessSignature",
    "BlobEndpoint",
    "DefaultEndpointsProtocol",
    "EndpointSuffix",
    "UseDevelopmentStorage",
    "BlobSecondaryEndpoint",
    "FileEndpoint",
    "FileSecondaryEndpoint",
    "QueueEndpoint",
    "QueueSecondaryEndpoint",
    "TableEndpoint",
    "TableSecondaryEndpoint",
];

type Variables = BTreeMap<String, String>;

/// The environment. An empty variable counts as unset, since templates and Kubernetes's webhook produce such ones.
pub(crate) fn variables() -> Variables {
    let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    all.filter(|(_, value)| !value.trim().is_empty()).collect()
}

/// When the shared access signature in the environment expires, as its parameter `se` says. `None` if there is no
/// signature, or if a stored access policy holds its expiry.
pub fn azure_signature_expiry() -> Option<String> {
    signature_expiry(&variables())
}

fn signature_expiry(variables: &Variables) -> Option<String> {
    let signature = match variables.get(CONNECTION_STRING) {
        Some(text) => *parse(text).ok()?.get("SharedAccessSignature")?,
        None => {
            let is_signature = |name: &str| matches!(name.to_ascii_lowercase().parse(), Ok(Key::SasKey));
            let mut of_azure = variables.iter().filter(|(name, _)| name.starts_with("AZURE_"));
            of_azure.find(|(name, _)| is_signature(name))?.1
        }
    };
    let mut parameters = url::form_urlencoded::parse(signature.trim().trim_start_matches('?').as_bytes());
    parameters.find_map(|(name, value)| (name == "se").then(|| value.into_owned()))
}

/// The settings for `url`. The connection string overrides the other variables.
pub(crate) fn builder(url: &Url, variables: &Variables) -> Result<MicrosoftAzureBuilder, OpenError> {
    let mut builder = MicrosoftAzureBuilder::new();
    for (name, value) in variables {
        let key = match name.as_str() {
            // The names of Azure's command line, which the library lacks.
            "AZURE_STORAGE_ACCOUNT" => Some(Key::AccountName),
            "AZURE_STORAGE_KEY" => Some(Key::AccessKey),
            "IDENTITY_ENDPOINT" => Some(Key::MsiEndpoint),
            name if name.starts_with("AZURE_") => name.to_ascii_lowercase().parse().ok(),
            _ => None,
        };
        builder = match key {
            // AKS ends the authority with a slash, and the library adds another.
            Some(key @ (Key::AuthorityHost | Key::Endpoint)) => builder.with_config(key, value.trim_end_matches('/')),
            Some(key) => builder.with_config(key, value),
            None => builder,
        };
    }
    if let Some(text) = variables.get(CONNECTION_STRING) {
        let invalid = |problem| OpenError::Settings(format!("{CONNECTION_STRING} {problem}"));
        builder = with_connection_string(builder, text, account_in(url)).map_err(invalid)?;
    }
    check(&builder, url).map_err(|problem| OpenError::Settings(problem.to_owned()))?;
    Ok(builder)
}

fn check(builder: &MicrosoftAzureBuilder, url: &Url) -> Result<(), &'static str> {
    let has = |key| builder.get_config_value(&key).is_some();
    if builder.get_config_value(&Key::UseEmulator).as_deref() == Some("true") {
        return Ok(());
    }
    if !has(Key::AccountName) && account_in(url).is_none() {
        return Err("no storage account is named; set AZURE_STORAGE_ACCOUNT_NAME or AZURE_STORAGE_CONNECTION_STRING");
    }
    // The library would silently use the identity of the machine instead.
    let has_other = has(Key::AccessKey) || has(Key::SasKey) || has(Key::Token);
    if has(Key::FederatedTokenFile) && !has_other && !(has(Key::ClientId) && has(Key::AuthorityId)) {
        return Err(
            "workload identity needs AZURE_CLIENT_ID and AZURE_TENANT_ID; annotate the service account with \
             azure.workload.identity/client-id",
        );
    }
    Ok(())
}

/// The account in a host such as `ACCOUNT.blob.core.windows.net`. The name of a container has no dot.
fn account_in(url: &Url) -> Option<&str> {
    url.domain()?.split_once('.').map(|(account, _)| account)
}

/// No error repeats a part of the string, because a misplaced semicolon can put a secret anywhere.
fn parse(text: &str) -> Result<BTreeMap<&'static str, &str>, String> {
    let mut values = BTreeMap::new();
    for (at, part) in text.split(';').map(str::trim).enumerate() {
        let (key, value) = part.split_once('=').unwrap_or((part, ""));
        match CONNECTION_KEYS.iter().find(|known| known.eq_ignore_ascii_case(key)) {
            Some(key) if !value.is_empty() => _ = values.insert(*key, value),
            _ if part.is_empty() => {}
            _ => {
                let keys = CONNECTION_KEYS[..7].join(", ");
                return Err(format!("has no KEY=VALUE in part {}; the keys are {keys}", at + 1));
            }
        }
    }
    Ok(values)
}

fn with_connection_string(
    builder: MicrosoftAzureBuilder,
    text: &str,
    wanted: Option<&str>,
) -> Result<MicrosoftAzureBuilder, String> {
    let values = parse(text)?;
    let get = |key| values.get(key).copied();
    // Otherwise the data would go to another account than the URL says.
    let check_account = |account: &str| match wanted {
        Some(wanted) if wanted != account => Err(format!("is not for the account {wanted}, which the URL names")),
        _ => Ok(()),
    };
    if get("UseDevelopmentStorage").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        check_account("devstoreaccount1")?;
        return Ok(MicrosoftAzureBuilder::new().with_use_emulator(true));
    }
    let endpoint = match (get("BlobEndpoint"), get("AccountName")) {
        (Some(endpoint), _) => endpoint.to_owned(),
        (None, Some(account)) => {
            let protocol = get("DefaultEndpointsProtocol").unwrap_or("https");
            let suffix = get("EndpointSuffix").unwrap_or("core.windows.net");
            format!("{protocol}://{account}.blob.{suffix}")
        }
        (None, None) => return Err("has neither AccountName nor BlobEndpoint".to_owned()),
    };
    let is_plain = |url: &Url| matches!(url.scheme(), "http" | "https") && url.query().is_none();
    let endpoint = Url::parse(&endpoint).ok().filter(is_plain);
    let endpoint = endpoint.ok_or("has an endpoint that is not an http or https URL without a query")?;
    // An emulator has the account in the path.
    let in_path = endpoint.path().split('/').find(|segment| !segment.is_empty());
    let account = get("AccountName").or(in_path).or(account_in(&endpoint));
    let account = account.ok_or("has no AccountName")?;
    check_account(account)?;
    let mut builder = builder
        .with_account(account)
        .with_config(Key::Endpoint, endpoint.as_str().trim_end_matches('/'));
    if endpoint.scheme() == "http" {
        builder = builder.with_config(Key::Client(ClientConfigKey::AllowHttp), "true");
    }
    let (key, value, kind) = match (get("AccountKey"), get("SharedAccessSignature")) {
        (Some(_), Some(_)) => return Err("has both AccountKey and SharedAccessSignature".to_owned()),
        (Some(key), None) => (Key::AccessKey, key, "access_key"),
        (None, Some(signature)) => (Key::SasKey, signature, "sas_token"),
        (None, None) => return Ok(builder),
    };
    Ok(builder.with_config(key, value).with_config(Key::CredentialType, kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(url: &str, variables: &[(&str, &str)]) -> Result<String, String> {
        let variables = variables.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        let built = builder(&url.parse().unwrap(), &variables.collect()).map_err(|error| error.to_string())?;
        let keys = [Key::AccountName, Key::Endpoint, Key::AccessKey, Key::SasKey];
        Ok(keys
            .map(|key| built.get_config_value(&key).unwrap_or("-".into()))
            .join(" "))
    }

    #[test]
    fn connection_strings_name_the_account_the_endpoint_and_the_credential() {
        for (text, expected) in [
            (
                "DefaultEndpointsProtocol=https;AccountName=a;AccountKey=a2V5==;EndpointSuffix=core.chinacloudapi.cn\n",
                "a https://a.blob.core.chinacloudapi.cn a2V5== -",
            ),
            (
                "BlobEndpoint=https://a.blob.core.windows.net/;QueueEndpoint=q;SharedAccessSignature=sv=1&sig=s",
                "a https://a.blob.core.windows.net - sv=1&sig=s",
            ),
            ("blobendpoint=http://127.0.0.1:1/a/;", "a http://127.0.0.1:1/a - -"),
            ("UseDevelopmentStorage=true", "- - - -"),
        ] {
            let variables = [(CONNECTION_STRING, text), ("AZURE_STORAGE_ACCOUNT_NAME", "other")];
            assert_eq!(settings("az://c", &variables).unwrap(), expected);
        }
    }

    #[test]
    fn a_wrong_connection_string_is_explained_and_not_shown() {
        for (text, part) in [
            ("AccountName=a;AccountKey;SECRET==", "part 2"),
            ("AccountKey=SECRET", "neither"),
            ("BlobEndpoint=https://a.example/?sig=SECRET", "without a query"),
            ("AccountName=b;AccountKey=SECRET", "not for the account a"),
            ("UseDevelopmentStorage=true", "not for the account a"),
        ] {
            let error = settings("abfss://c@a.dfs.core.windows.net", &[(CONNECTION_STRING, text)]).unwrap_err();
            assert!(error.contains(part) && !error.contains("SECRET"), "{error}");
        }
    }

    #[test]
    fn the_expiry_of_a_signature_is_found_in_either_variable() {
        let expiry = |name: &str, value: &str| signature_expiry(&[(name.to_owned(), value.to_owned())].into());
        let text = "AccountName=a;SharedAccessSignature=sv=1&se=2030-01-02T03%3A04Z&sig=s";
        assert_eq!(expiry(CONNECTION_STRING, text).unwrap(), "2030-01-02T03:04Z");
        assert_eq!(expiry("AZURE_STORAGE_SAS_KEY", "?se=2030-01-02").unwrap(), "2030-01-02");
        assert_eq!(expiry(CONNECTION_STRING, "AccountName=a;AccountKey=k"), None);
    }

    #[test]
    fn half_a_workload_identity_is_refused() {
        let variables = [("AZURE_STORAGE_ACCOUNT", "a"), ("AZURE_FEDERATED_TOKEN_FILE", "f")];
        assert!(settings("az://c", &variables).unwrap_err().contains("AZURE_CLIENT_ID"));
    }
}
