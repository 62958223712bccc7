//! InfluxDB's write API: line protocol over HTTP.
