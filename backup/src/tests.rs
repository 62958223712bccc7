//! Tests of the formats, the merge and pruning.
