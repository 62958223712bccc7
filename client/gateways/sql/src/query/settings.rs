//! The settings of a connection. A value that would have no effect is refused, unless it only labels or pads output.

use crate::error::{Error, Result, code};
use crate::types::Zone;
use pgwire::api::ClientInfo;
use pgwire::api::auth::ServerParameterProvider;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use tidemark_base::duration::parse_duration;

const DEFAULTS: [(&str, &str); 23] = [
    ("TimeZone", "UTC"),
    ("statement_timeout", "0"),
    ("search_path", "public"),
    ("tidemark.pushdown", "on"),
    ("tidemark.row_type", "auto"),
    ("tidemark.allow_stale", "off"),
    ("application_name", ""),
    ("client_min_messages", "notice"),
    ("extra_float_digits", "1"),
    ("DateStyle", "ISO, MDY"),
    ("IntervalStyle", "postgres"),
    ("client_encoding", "UTF8"),
    ("server_encoding", "UTF8"),
    // Clients choose their catalog queries by it.
    ("server_version", "16.6"),
    ("server_version_num", "160006"),
    ("default_table_access_method", "heap"),
    ("max_index_keys", "32"),
    ("integer_datetimes", "on"),
    ("max_identifier_length", "63"),
    ("standard_conforming_strings", "on"),
    ("default_transaction_read_only", "on"),
    ("transaction_read_only", "on"),
    ("transaction_isolation", "read committed"),
];

pub struct Settings {
    /// Whichever the client has named.
    pub user: String,
    values: BTreeMap<&'static str, String>,
    at_login: BTreeMap<&'static str, String>,
    timeout_max: Duration,
}

impl Settings {
    /// The settings for the parameters of a startup message.
    pub fn new(parameters: &BTreeMap<String, String>, timeout_max: Duration) -> Result<Settings> {
        let values = DEFAULTS.map(|(name, value)| (name, value.to_owned())).into();
        let mut settings = Settings {
            user: parameters.get("user").cloned().unwrap_or_default(),
            values,
            at_login: BTreeMap::new(),
            timeout_max,
        };
        // The client learns the encoding from the response.
        for (name, value) in parameters
            .iter()
            .filter(|(name, _)| known(name).is_ok() && *name != "client_encoding")
        {
            settings.set(name, Some(value.clone()))?;
        }
        let options = parameters
            .get("options")
            .into_iter()
            .flat_map(|options| options.split_whitespace());
        for (name, value) in options.filter_map(|option| option.split_once('=')) {
            settings.set(
                name.trim_start_matches("-c").trim_start_matches("--"),
                Some(value.to_owned()),
            )?;
        }
        settings.at_login = settings.values.clone();
        Ok(settings)
    }

    pub fn get(&self, name: &str) -> Result<&str> {
        Ok(&self.values[known(name)?])
    }

    /// `None` is the value at login.
    pub fn set(&mut self, name: &str, value: Option<String>) -> Result<()> {
        let name = known(name)?;
        let mut value = value.unwrap_or_else(|| self.at_login[name].clone());
        let (is_valid, expected) = match name {
            "TimeZone" => {
                value = Zone::named(&value)?.name().to_owned();
                (true, "")
            }
            "statement_timeout" => (duration(&value).is_some(), "milliseconds, or a time such as '30s'"),
            "tidemark.pushdown" | "tidemark.allow_stale" => (value == "on" || value == "off", "on or off"),
            "tidemark.row_type" => (matches!(&*value, "auto" | "text" | "bytea"), "auto, text or bytea"),
            "search_path" | "application_name" | "client_min_messages" | "extra_float_digits" => (true, ""),
            "DateStyle" => (value.to_uppercase().starts_with("ISO"), "ISO"),
            _ => (
                value.replace('-', "").eq_ignore_ascii_case(&self.values[name]),
                &*self.values[name],
            ),
        };
        if !is_valid {
            let error = Error::new(code::INVALID_PARAMETER_VALUE, format!("{name} cannot be {value:?}"));
            return Err(error.hint(&format!("use {expected}")));
        }
        self.values.insert(name, value);
        Ok(())
    }

    pub fn reset(&mut self) {
        self.values = self.at_login.clone();
    }

    /// `None` leaves it to the keys that the connection has sampled.
    pub fn has_binary_keys(&self) -> Option<bool> {
        let row_type = &self.values["tidemark.row_type"];
        (row_type != "auto").then_some(row_type == "bytea")
    }

    pub fn zone(&self) -> Zone {
        Zone::named(&self.values["TimeZone"]).unwrap_or(Zone::UTC)
    }

    pub fn all(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values.iter().map(|(name, value)| (*name, &**value))
    }

    /// The table of the relations that name none.
    pub fn default_table(&self) -> &str {
        let mut path = self.values["search_path"]
            .split(',')
            .map(|name| name.trim_matches([' ', '"']));
        path.find(|name| !["$user", "public", "pg_catalog"].contains(name))
            .unwrap_or("public")
    }

    pub fn pushes_down(&self) -> bool {
        self.values["tidemark.pushdown"] == "on"
    }

    pub fn allows_stale(&self) -> bool {
        self.values["tidemark.allow_stale"] == "on"
    }

    pub fn timeout(&self) -> Duration {
        let own = duration(&self.values["statement_timeout"]).filter(|own| !own.is_zero());
        own.map_or(self.timeout_max, |own| own.min(self.timeout_max))
    }
}

impl ServerParameterProvider for Settings {
    fn server_parameters<C: ClientInfo>(&self, _: &C) -> Option<HashMap<String, String>> {
        Some(
            self.all()
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
        )
    }
}

fn known(name: &str) -> Result<&'static str> {
    let found = DEFAULTS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
    found.map(|(known, _)| *known).ok_or_else(|| {
        let error = Error::new(code::UNDEFINED_OBJECT, format!("there is no setting {name}"));
        error.hint("you can set TimeZone, statement_timeout, search_path, tidemark.allow_stale and tidemark.pushdown")
    })
}

fn duration(text: &str) -> Option<Duration> {
    match text.parse() {
        Ok(ms) => Some(Duration::from_millis(ms)),
        Err(_) => parse_duration(text),
    }
}
