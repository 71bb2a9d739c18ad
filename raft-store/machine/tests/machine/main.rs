//! The rules of the machine: by example, as stories, and over random logs.

#[path = "../common/mod.rs"]
mod common;

mod access;
mod access_log;
mod addresses;
mod audit;
mod backlog;
mod batch;
mod certificates;
mod check;
mod consumers;
mod copies;
mod dead_letters;
mod deletion;
mod doubt;
mod envelopes;
mod files;
mod filters;
mod gaps;
mod growth;
mod id_window;
mod ids;
mod invitations;
mod jobs;
mod key_ends;
mod keyrings;
mod keys;
mod leases;
mod names;
mod oldest_client;
mod opening;
mod plaintext;
mod publish;
mod quotas;
mod random;
mod random_meta;
mod random_retention;
mod restores;
mod rollbacks;
mod rules;
mod script;
mod spare_admin;
mod state;
mod stories;
mod work_queues;
