//! Released items that heddle no longer uses. `tests/released` lists what has to stay.
