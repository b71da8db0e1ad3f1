//! The trees on which the features are timed.

/// A tree. Each node has JSON with the field `n`.
pub(crate) struct Shape {
    pub(crate) name: &'static str,
    /// The nodes without the top, as paths below it. Parents come first.
    pub(crate) descendants: Vec<String>,
    /// A pattern below the top for the nodes of the last level, or for some of them.
    pub(crate) pattern: String,
    pub(crate) matches: usize,
    pub(crate) data: String,
}

impl Shape {
    /// Returns a tree whose nodes have so many children at each level.
    fn regular(name: &'static str, fan_outs: &[usize], bytes: usize) -> Shape {
        let mut descendants = Vec::new();
        let mut level = vec![String::new()];
        for &count in fan_outs {
            let children = |path: String| (0..count).map(move |n| format!("{path}/n{n:06}"));
            level = level.into_iter().flat_map(children).collect();
            descendants.extend_from_slice(&level);
        }
        let data = format!(r#"{{"n":1,"pad":"{}"}}"#, "x".repeat(bytes - 16));
        Shape {
            name,
            descendants,
            pattern: "/*".repeat(fan_outs.len()),
            matches: level.len(),
            data,
        }
    }

    /// The number of nodes with the top.
    pub(crate) fn nodes(&self) -> usize {
        self.descendants.len() + 1
    }

    /// The number of children of the top.
    pub(crate) fn children(&self) -> usize {
        self.descendants.iter().filter(|path| path.matches('/').count() == 1).count()
    }

    /// Returns the paths of the tree at `top`, parents first.
    pub(crate) fn paths(&self, top: &str) -> Vec<String> {
        let below = self.descendants.iter().map(|path| format!("{top}{path}"));
        std::iter::once(top.to_owned()).chain(below).collect()
    }
}

pub(crate) fn all() -> Vec<Shape> {
    let tablets = Shape::regular("tablets", &[10_000, 2], 100);
    vec![
        Shape::regular("small", &[4, 5], 100),
        Shape::regular("services", &[50, 3], 100),
        Shape::regular("deep", &[1; 50], 100),
        Shape::regular("thousand", &[1000], 100),
        Shape::regular("large", &[1000], 50_000),
        Shape::regular("default", &[100, 199], 100),
        Shape { pattern: "/*/n000000".into(), matches: 10_000, ..tablets },
        Shape::regular("bushy", &[7; 5], 100),
        Shape::regular("flat", &[50_000], 100),
    ]
}
