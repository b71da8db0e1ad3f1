//! Reads secrets from environment variables.

use crate::model::Secret;

use super::environment::Environment;

/// Reads a secret from an environment variable.
pub(super) fn from_variable(variable: &str, environment: &Environment) -> Result<Secret, String> {
    let Some(value) = environment.variable(variable) else {
        return Err(format!("the variable {variable:?} is not set"));
    };
    match value.into_string() {
        Ok(value) if !value.is_empty() => Ok(Secret::new(value)),
        Ok(_) => Err(format!("the variable {variable:?} is empty")),
        // The message must not contain the value.
        Err(_) => Err(format!("the variable {variable:?} is not UTF-8")),
    }
}
