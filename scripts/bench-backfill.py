from benchmarks.backfill import main

main()
