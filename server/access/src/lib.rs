//! # tidemark-access: authentication, authorization and the audit log
//!
//! Decides who a caller is and what it may do, from its credentials and the catalog's access policy.
//!
//! **Must not depend on:** gRPC or HTTP. Both listeners call the same [`AccessControl`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `control` | [`AccessControl`]: authenticates, authorizes, and notices revocations |
//! | `caller` | [`Caller`] and [`Need`]: the pure decisions and their errors |
//! | `expiry` | [`UsedCredentials`]: which credentials expire while they are in use |
//! | `refresh` | Brings the catalog view up to date before a denial, at a bounded rate |
//! | [`token`] | Generates and hashes API tokens |
//! | `jwt` | Verifies JSON Web Tokens against a reloadable key file |
//! | `audit` | The audit log: records, rate limit and rotation |

mod audit;
mod caller;
mod control;
mod expiry;
mod jwt;
mod refresh;
pub mod token;

pub use audit::{Action, AuditLog};
pub use caller::{Caller, Need};
pub use control::{AccessControl, AccessOptions};
pub use expiry::{EXPIRY_WARNING_MS, ExpiryReview, UsedCredential, UsedCredentials};
#[cfg(any(test, feature = "testing"))]
pub use jwt::decoders;
pub use jwt::{JwtOptions, JwtVerifier};
pub use tidemark_catalog::access::Permission;
