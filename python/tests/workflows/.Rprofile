digits=7
