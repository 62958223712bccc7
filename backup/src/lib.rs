//! Backup and restore of tables.
