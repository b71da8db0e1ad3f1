//! The variables `ZK_CLIENT_*`, which carry the settings of a `CellsBuilder` to a child process.
//!
//! An empty variable counts as unset. A parent empties those that it ignores itself, because its child inherits them.

use super::address::Address;
use super::builder::{CellsBuilder, config_error};
use super::settings::SETTINGS;
use crate::model::Result;

/// The second is a variable of `zk`, which applies if the first is missing.
const GLOBAL_ADDRS: [&str; 2] = ["ZK_CLIENT_GLOBAL_ADDRS", "ZK_GLOBAL_ADDRS"];

impl CellsBuilder {
    /// Returns the name and the value of the first of `names` that is in the environment, unless it is empty.
    fn variable(&self, names: &[&'static str]) -> Option<(&'static str, String)> {
        let (name, value) =
            names.iter().find_map(|name| Some((*name, self.environment.variable(name)?)))?;
        (!value.is_empty()).then(|| (name, value.to_string_lossy().into_owned()))
    }

    /// Takes from the environment each setting that the code has left at its default.
    pub(super) fn read_variables(&mut self) -> Result<()> {
        let wrong = |name: &str, why: String| config_error("", format!("{name}: {why}"));
        if self.global_addrs.is_none()
            && let Some((name, text)) = self.variable(&GLOBAL_ADDRS)
        {
            Address::parse(&text).map_err(|why| wrong(name, why))?;
            self.global_addrs = Some(text);
        }
        for setting in &SETTINGS {
            if setting.text(&self.options).is_none()
                && let Some((name, text)) = self.variable(setting.1.as_slice())
            {
                setting.parse(&mut self.options, &text).map_err(|why| wrong(name, why))?;
            }
        }
        Ok(())
    }

    /// Returns the variables that a child process needs on top of those that it inherits.
    pub(super) fn variables(&self) -> impl Iterator<Item = (String, String)> {
        let settings = SETTINGS.iter().map(|it| (it.1.as_slice(), it.text(&self.options)));
        let all =
            [(GLOBAL_ADDRS.as_slice(), self.global_addrs.clone())].into_iter().chain(settings);
        all.filter_map(|(names, text)| {
            let emptied = self.variable(names).map(|_| String::new());
            Some((names.first()?.to_string(), text.or(emptied)?))
        })
    }
}
