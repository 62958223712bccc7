//! End-to-end tests with real processes. They share one binary to link once.

mod abuse;
mod admin_pages;
mod bad_input;
mod bench;
mod cases;
mod certificates;
mod conflicts;
mod corruption;
mod demo;
mod disk_full;
mod disk_loss;
mod health;
mod joining;
mod leaders;
mod production;
mod quarantine;
mod regions;
mod replication;
mod restarts;
mod scaling;
mod sensors;
mod series;
mod single_node;
mod splits;
mod tour;
mod wrong_cluster;
