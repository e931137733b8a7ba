// Light or dark theme: the system's, until the user chooses one.

const KEY = "elastic_train.theme";
const dark = matchMedia("(prefers-color-scheme: dark)");

function apply() {
  const chosen = localStorage.getItem(KEY), theme = chosen ?? (dark.matches ? "dark" : "light");
  document.documentElement.dataset.theme = theme;
  document.getElementById("theme").textContent = theme === "dark" ? "Light" : "Dark";
}

export function watchTheme(onChange) {
  apply();
  const changed = () => {
    apply();
    onChange();
  };
  dark.addEventListener("change", changed);
  document.getElementById("theme").addEventListener("click", () => {
    localStorage.setItem(KEY, document.documentElement.dataset.theme === "dark" ? "light" : "dark");
    changed();
  });
}
