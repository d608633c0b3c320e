//! An empty example. `fuzz/run` selects it so that cargo enables the features of dev-dependencies, as it does for the
//! tests, and reuses the dependencies that were compiled for them.
