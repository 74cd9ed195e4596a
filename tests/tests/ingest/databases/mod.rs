//! `millrace ingest postgres` and `millrace ingest mysql` against real servers.

/// The tests that every database runs, with the `rig` function of its module.
macro_rules! shared_tests {
    () => {
        #[test]
        fn shared_scenarios() {
            scenarios::all(&mut rig());
        }

        #[test]
        fn old_rows_after_migrations() {
            $crate::databases::migrations::all(&mut rig());
        }

        #[test]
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
#[cfg(feature = "postgres")]
mod drain;
mod kills;
mod migrations;
#[cfg(any(feature = "mysql", feature = "mariadb"))]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;
mod rig;
mod scenarios;
#[cfg(feature = "postgres")]
mod streams;
#[cfg(feature = "postgres-releases")]
mod versions;
