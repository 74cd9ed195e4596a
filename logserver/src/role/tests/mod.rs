//! Tests of the log server on an in-memory disk.

mod catch_up;
mod changes;
mod crash;
mod damage;
mod epoch;
mod filtering;
mod ids;
mod loss;
mod on_disk;
mod pull;
mod push;
mod quiet;
mod readers;
mod rebuild;
mod repair;
mod scrub;
mod space;
mod times;
mod trim;
