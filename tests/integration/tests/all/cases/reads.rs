//! Reads select what users expect, and stream long rows.
