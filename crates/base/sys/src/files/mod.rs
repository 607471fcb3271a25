//! Files of users and of the state directory: reading, watching and replacing them.

pub mod draft;
pub mod file_fingerprint;
pub mod file_watcher;
pub mod private_directory;
pub mod secret_file;
pub mod state_file;
pub mod user_file;
