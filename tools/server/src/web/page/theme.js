// The choice between dark and light, which the browser remembers. Without one, the system's setting applies.

const STORAGE_KEY = "zkcells-theme";
const { style } = document.documentElement;

export const restoreTheme = () => {
  try {
    style.colorScheme = localStorage.getItem(STORAGE_KEY) ?? "";
  } catch {
    // The browser forbids storage.
  }
};

export const switchTheme = () => {
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  style.colorScheme = isDark ? "light" : "dark";
  try {
    localStorage.setItem(STORAGE_KEY, style.colorScheme);
  } catch {
    // The browser forbids storage, so the choice lasts until a reload.
  }
};
