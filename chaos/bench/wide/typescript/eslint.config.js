import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  { rules: { "max-len": ["error", 120], eqeqeq: "error" }, languageOptions: { globals: globals.node } },
];
