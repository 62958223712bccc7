//! An acknowledged write is readable, or its writer is told.
