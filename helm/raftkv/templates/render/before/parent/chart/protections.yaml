{{- /* Helm renders the templates with the deepest paths first, whichever chart they belong to. This path puts the file
ahead of a parent chart's templates in up to five levels of folders, so that they see false and "" instead of null. */}}
{{- include "raftkv.resolveProtections" . }}
