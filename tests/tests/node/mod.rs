//! One node in a real process: restarts, kills, damaged files, bad input, retention and HTTP.

mod append_batches;
mod bad_input;
mod commit_batches;
mod corrupt;
mod earlier_clients;
mod filter;
mod given_up;
mod http;
mod kill9;
mod quickstart;
mod register;
mod restart;
mod retention;
mod segment_compaction;
