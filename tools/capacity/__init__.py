"""`clustrio capacity`: estimate how many nodes a workload needs."""
