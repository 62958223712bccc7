//! Exports tables to Parquet files and imports them.
