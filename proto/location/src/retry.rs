//! When a request to an object store is repeated, and when it times out. The witness has its own rule.

use async_trait::async_trait;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

/// A retry reuses the request's credentials, which the library guarantees for only five minutes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(4 * 60);
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The slowest upload that is waited for. The kernel ends a stalled one sooner, since the HTTP client sets
/// `TCP_USER_TIMEOUT` to 30 s.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 32 << 10;
/// Attempts at a host that has never responded, and whose address is probably wrong. They take about two seconds.
const UNANSWERED_ATTEMPTS_MAX: u32 = 6;

pub(crate) fn config() -> RetryConfig {
    RetryConfig {
        // With the library's base of 2, the jitter cancels the growth, and a busy store gets four retries a second.
        backoff: BackoffConfig {
            base: 3.0,
            ..BackoffConfig::default()
        },
        max_retries: usize::MAX,
        retry_timeout: RETRY_TIMEOUT,
    }
}

/// Makes HTTP clients without a limit on a request's total time.
#[derive(Debug)]
pub(crate) struct Connector {
    silence_max: Duration,
}

impl Default for Connector {
    fn default() -> Connector {
        Connector {
            silence_max: SILENCE_MAX,
        }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let unlimited = options.clone().with_timeout_disabled();
        let until_silent = unlimited.clone().with_read_timeout(self.silence_max);
        Ok(HttpClient::new(Service {
            requests: ReqwestConnector::default().connect(&until_silent)?,
            uploads: ReqwestConnector::default().connect(&unlimited)?,
            silence_max: self.silence_max,
            has_responded: AtomicBool::new(false),
            unanswered: AtomicU32::new(0),
        }))
    }
}

#[derive(Debug)]
struct Service {
    requests: HttpClient,
    /// Has no read timeout, because that timer also runs while the body is sent.
    uploads: HttpClient,
    silence_max: Duration,
    has_responded: AtomicBool,
    unanswered: AtomicU32,
}

impl Service {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let sending = Duration::from_secs(request.body().content_length() as u64 / UPLOAD_BYTES_PER_SECOND_MIN);
        if sending.is_zero() {
            return self.requests.execute(request).await;
        }
        match tokio::time::timeout(self.silence_max + sending, self.upload(request)).await {
            Ok(outcome) => outcome,
            Err(elapsed) => Err(HttpError::new(HttpErrorKind::Timeout, elapsed)),
        }
    }

    /// Also reads the response's short body, so that the caller's timeout covers it.
    async fn upload(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = self.uploads.execute(request).await?.into_parts();
        Ok(HttpResponse::from_parts(head, body.bytes().await?.into()))
    }
}

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let error = match self.send(request).await {
            Ok(response) => {
                self.has_responded.store(true, Ordering::Relaxed);
                return Ok(response);
            }
            Err(error) => error,
        };
        if self.has_responded.load(Ordering::Relaxed)
            || self.unanswered.fetch_add(1, Ordering::Relaxed) < UNANSWERED_ATTEMPTS_MAX - 1
        {
            return Err(error);
        }
        // The library does not retry an error of this kind.
        Err(HttpError::new(HttpErrorKind::Unknown, error))
    }
}

#[cfg(test)]
mod tests;
