//! Runs the planner against a model of a region in which every operation finishes at once.
