//! Connects this node's tablets to the other layers: routing to leaders, and periodic maintenance.

#[cfg(test)]
mod damage_tests;
pub(crate) mod maintenance;
#[cfg(test)]
mod registry_tests;
pub(crate) mod router;
