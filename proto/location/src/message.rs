//! The errors of a store as text.

use std::error::Error;

/// What Azure says to a put and to a delete in a batch, and what Google Cloud Storage says. S3 keeps a version instead.
const IMMUTABLE: [&str; 3] = ["BlobImmutableDueTo", "blob is immutable", "RetentionPolicyNotMet"];

/// An error with all its causes, on one line and without secrets. The outer ones often say only that a request failed.
pub fn describe(error: &dyn Error) -> String {
    let (mut text, mut cause) = (error.to_string(), error.source());
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    let words: Vec<String> = without_details(&text).split_whitespace().map(without_secrets).collect();
    words.join(" ")
}

/// Whether a retention policy or a legal hold forbids the change of an object that exists.
pub fn is_immutable(error: &dyn Error) -> bool {
    let text = describe(error);
    IMMUTABLE.iter().any(|sign| text.contains(sign))
}

/// Keeps only the code and the message of an XML response. The rest can repeat the request, with its session token.
fn without_details(text: &str) -> String {
    let Some((before, body)) = text.split_once("<?xml").or_else(|| text.split_once("<Error>")) else {
        return text.to_owned();
    };
    let first_line = |tag| body.split_once(tag)?.1.split(['<', '\n']).next();
    let parts: Vec<&str> = ["<Code>", "<Message>"].into_iter().filter_map(first_line).collect();
    format!("{before} {}", parts.join(": "))
}

/// Removes the user and the query from a URL.
fn without_secrets(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else {
        return word.to_owned();
    };
    let rest = rest.split('?').next().unwrap_or_default();
    match rest.split_once('@') {
        Some((user, host)) if user.contains(':') && !user.contains('/') => format!("{scheme}://{host}"),
        _ => format!("{scheme}://{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Outer(&'static str, #[source] std::io::Error);

    #[test]
    fn causes_appear_once_and_secrets_never() {
        let described = |outer, inner: &str| describe(&Outer(outer, std::io::Error::other(inner)));
        assert_eq!(described("failed: refused", "refused"), "failed: refused");
        assert_eq!(
            described("GET https://me:SECRET@host/a?sig=SECRET failed", "unknown issuer"),
            "GET https://host/a failed: unknown issuer"
        );
        let body = "<?xml?><Error><Code>Denied</Code><Message>No.\nTime</Message><Request>SECRET</Request></Error>";
        assert_eq!(described("403", body), "403: Denied: No.");
    }
}
