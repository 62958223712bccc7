//! Aggregates are exact, follow the calendar and have no group limit.
