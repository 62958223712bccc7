//! Disaster recovery: changes of a table's owner and mode (R20 to R22, ADR 49).

pub(crate) mod status;
