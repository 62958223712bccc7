//! [`Backend`]: what the pages need from the rest of the node, which is an access decision and the console's data.

use serde_json::Value;
use std::collections::BTreeMap;
use std::str::FromStr;
use tidemark_base::names::check_name;
use tidemark_base::{Error, Reason, Result, WriteKind};
use tidemark_tls::ConnectionInfo;

/// Authorizes requests and answers the console's queries. Implemented by the node crate.
#[async_trait::async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Authenticates a request and checks its permission. Returns the caller's name, or `None` if the node has no
    /// access control.
    async fn authorize(&self, request: AccessRequest<'_>) -> Result<Option<String>>;

    /// Answers an authorized query with a JSON object.
    async fn query(&self, query: Query) -> Result<Value>;

    /// Succeeds if this region takes the table's writes of this kind now. Anyone may read the error's message. Called
    /// on a blocking thread.
    fn check_writable(&self, table: &str, kind: WriteKind) -> Result<()>;
}

/// A request for a protected page. It has no `Debug`, because it holds a secret.
#[derive(Clone, Copy)]
pub struct AccessRequest<'a> {
    /// The connection, with the client's certificate.
    pub connection: &'a ConnectionInfo,
    /// The `Authorization` header.
    pub authorization: Option<&'a str>,
    /// The table on which the page needs `read`. `None` if it needs `monitor`.
    pub table: Option<&'a str>,
    /// The page's path, for the audit log.
    pub path: &'a str,
}

/// A request for the console's data. Row keys and qualifiers are text in which `\xNN` stands for a byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// What a loss of the region would lose, and its links, nodes, load and problems.
    Overview,
    /// Lag, RPO and backlog per peer.
    History {
        /// How far back.
        seconds: u64,
    },
    /// Each replicated table's owner, and whether a failover is safe.
    Dr,
    /// The last backup of each table.
    Backups,
    /// Every tablet.
    Tablets,
    /// Every table with its families.
    Tables,
    /// The first row keys with a prefix.
    Rows {
        /// The table's name.
        table: String,
        /// The prefix; may be empty.
        prefix: String,
    },
    /// The newest cell of each column of a row.
    Row {
        /// The table's name.
        table: String,
        /// The row key.
        row: String,
        /// A prefix of the qualifiers, which may follow `FAMILY:`; may be empty.
        columns: String,
    },
    /// The rows that are written most often.
    BusiestRows {
        /// The table's name.
        table: String,
    },
    /// One column of a row, downsampled.
    Readings {
        /// The table's name.
        table: String,
        /// The row key.
        row: String,
        /// The family's name and the qualifier.
        column: (String, String),
        /// The time range, in microseconds since the Unix epoch.
        time: std::ops::Range<i64>,
    },
}

impl Query {
    /// Parses `/api/NAME?PARAMETERS`. Returns `None` for an unknown name.
    pub(crate) fn parse(name: &str, parameters: &str) -> Result<Option<Query>> {
        let parameters = Parameters(form_urlencoded::parse(parameters.as_bytes()).into_owned().collect());
        let table = || -> Result<String> {
            let table: String = parameters.get("table")?;
            check_name("table", &table)?;
            Ok(table)
        };
        Ok(Some(match name {
            "overview" => Query::Overview,
            "history" => Query::History {
                seconds: parameters.get("seconds")?,
            },
            "backups" => Query::Backups,
            "dr" => Query::Dr,
            "tablets" => Query::Tablets,
            "tables" => Query::Tables,
            "rows" => Query::Rows {
                table: table()?,
                prefix: parameters.get("prefix")?,
            },
            "busiest-rows" => Query::BusiestRows { table: table()? },
            "row" => Query::Row {
                table: table()?,
                row: parameters.get("row")?,
                columns: parameters.get("columns").unwrap_or_default(),
            },
            "readings" => Query::Readings {
                table: table()?,
                row: parameters.get("row")?,
                column: (parameters.get("family")?, parameters.get("qualifier")?),
                time: parameters.get("start")?..parameters.get("end")?,
            },
            _ => return Ok(None),
        }))
    }

    /// The table whose cells the answer reveals.
    pub(crate) fn table(&self) -> Option<&str> {
        match self {
            Query::Overview | Query::Backups | Query::Dr | Query::History { .. } => None,
            Query::Tablets | Query::Tables => None,
            Query::BusiestRows { table } => Some(table),
            Query::Rows { table, .. } | Query::Row { table, .. } | Query::Readings { table, .. } => Some(table),
        }
    }
}

struct Parameters(BTreeMap<String, String>);

impl Parameters {
    fn get<T: FromStr>(&self, name: &str) -> Result<T> {
        self.0.get(name).and_then(|text| text.parse().ok()).ok_or_else(|| {
            let message = format!("the parameter {name} is missing or malformed");
            Error::invalid(Reason::RequestInvalid, message)
        })
    }
}
