//! The role on a disk in memory.

mod catch_up;
mod crash;
mod damage;
mod epoch;
mod filed;
mod ids;
mod loss;
mod mend;
mod pull;
mod push;
mod rebuild;
mod scrub;
mod sift;
mod space;
mod times;
mod trim;
