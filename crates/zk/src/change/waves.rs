//! How a rollout is divided into waves, and what follows each wave.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zkcells_change::rollout::{CellPlan, RolloutOptions};

use crate::term::describe::{counted, printable};

/// The waves of a rollout, and what happens between them. The journal keeps this for `zk resume`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CheckSettings {
    pub(crate) waves: Vec<usize>,
    pub(crate) pause: Option<Duration>,
    pub(crate) command: Option<String>,
    pub(crate) timeout: Duration,
    /// The working directory of `command`.
    pub(crate) directory: Option<PathBuf>,
}

/// The most waves that a plan lists.
const MAX_WAVES: usize = 12;

impl CheckSettings {
    /// Returns lines about the waves of `cells`, and about what follows each.
    pub(crate) fn describe(&self, cells: &[CellPlan]) -> Vec<String> {
        let mut options = RolloutOptions::default();
        options.waves = self.waves.clone();
        let waves = options.divide(cells.len());
        let mut lines = Vec::new();
        for (number, wave) in (1..).zip(&waves).take(MAX_WAVES).filter(|_| waves.len() > 1) {
            let names: Vec<_> =
                cells.iter().take(wave.end).skip(wave.start).map(|it| it.cell.as_str()).collect();
            lines.push(format!("wave {number}: {}", names.join(" ")));
        }
        if waves.len() > MAX_WAVES {
            lines.push(format!("and {}", counted(waves.len() - MAX_WAVES, "more wave")));
        }
        lines.extend(
            self.pause.map(|pause| format!("pause: {}", humantime::format_duration(pause))),
        );
        lines.extend(self.command.as_ref().map(|command| format!("check: {}", printable(command))));
        lines
    }
}
