//! The adapter through which one test of `natterjack-jetstream-server` loads its options.

use natterjack_conf::Source;

use crate::cluster::Cluster;
use crate::{Flags, Options, StartError};

/// [`Options`], and a copy of their cluster.
#[derive(Debug, Default)]
pub struct Settings {
    /// The options.
    pub options: Options,
    /// Their cluster.
    pub cluster: Option<Cluster>,
}

impl Settings {
    /// Calls [`crate::load`].
    ///
    /// # Errors
    /// The file is invalid.
    pub fn load(&mut self, text: &str, file: &str, source: &mut dyn Source) -> Result<(), Vec<String>> {
        self.options = crate::load(text, file, source, Options::default())?.options;
        self.cluster.clone_from(&self.options.cluster);
        Ok(())
    }

    /// Calls [`crate::check`].
    ///
    /// # Errors
    /// The options are inconsistent.
    pub fn check(&self) -> Result<(), StartError> {
        crate::check(&self.options)
    }
}

impl Flags {
    /// Calls [`Self::apply`].
    ///
    /// # Errors
    /// A flag is invalid.
    pub fn apply_to(&self, settings: &mut Settings) -> Result<(), String> {
        self.apply(&mut settings.options)
    }
}
