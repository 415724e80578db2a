//! Runs of units against fixed rows.
