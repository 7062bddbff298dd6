"""What a request costs, in counts that vary much less between machines than timings do."""
