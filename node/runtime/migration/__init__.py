"""The connections and tasks that move keys and slots to other nodes."""
