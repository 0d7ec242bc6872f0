"""Private engines and libraries that both programs and nodes use."""
