//! `millrace ingest postgres` and `millrace ingest mysql` against real servers.

/// The tests that every database runs, with the `rig` function of its module.
macro_rules! shared_tests {
    ($feature:literal) => {
        #[test]
        #[cfg_attr(not(feature = $feature), ignore = "needs the database")]
        fn shared_scenarios() {
            scenarios::all(&mut rig());
        }

        #[test]
        #[cfg_attr(not(feature = $feature), ignore = "needs the database")]
        fn old_rows_after_migrations() {
            $crate::ingest::databases::migrations::all(&mut rig());
        }

        #[test]
        #[cfg_attr(not(feature = $feature), ignore = "needs the database")]
        fn random_kills() {
            kills::run(&mut rig());
        }

        #[test]
        #[ignore = "writes gigabytes; scripts/ingest-live runs it"]
        fn large_transaction() {
            scenarios::large_transaction(&mut rig(), module_path!());
        }
    };
}

mod consumer;
mod drain;
mod fixtures;
mod kills;
mod migrations;
mod mysql;
mod postgres;
mod rig;
mod scenarios;
mod schemas;
mod streams;
mod versions;
