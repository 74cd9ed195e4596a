//! Runs code that uses `millrace-client` against a simulated Millrace cluster, in virtual time and under
//! faults. One seed determines a whole run.
//!
//! ```
//! use millrace_sim::Simulation;
//!
//! Simulation::new().seeds(0..3).run(async |sim| {
//!     let writer = sim.start("writer", async |sim| {
//!         let table = sim.db().table("settings").await?;
//!         sim.db().run(async |tx| tx.put(&table, "colour", "blue")).await?;
//!         Ok(())
//!     });
//!     writer.join().await;
//!     sim.end_faults();
//!     let table = sim.db().table("settings").await?;
//!     let colour = sim.db().run(async |tx| tx.get(&table, "colour").await).await?;
//!     assert_eq!(colour.unwrap(), "blue");
//!     Ok(())
//! });
//! ```
//!
//! | To | Use |
//! |---|---|
//! | choose seeds and faults | [`Simulation`], [`Faults`] |
//! | run code that crashes and restarts | [`Sim::start`], [`Process`], [`Store`] |
//! | wait, spawn and draw random numbers | [`Sim::sleep`], [`Sim::timeout`], [`Sim::spawn`], [`Sim::random`] |
//! | force a conflict, a lost reply or a failover | [`Sim::force`], [`Force`] |
//! | inspect a failure | [`Simulation::check`], [`Failure`] |
//!
//! There is no tokio runtime in a simulation. The code must not use threads, real clocks or sockets.
#![forbid(unsafe_code)]

mod environment;
mod failure;
mod panics;
#[doc(hidden)]
pub mod runtime;
mod search;
mod simulation;
mod watchdog;

pub use failure::Failure;
pub use sim::harness::{FailureKind, Faults, Force, JoinHandle, Process, Result, Sim, Store};
pub use simulation::{Simulation, Summary};
